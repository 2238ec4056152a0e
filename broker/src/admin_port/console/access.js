// The pages about connected clients, users with their rules, and open transactions.

import { actionButtons } from "./actions.js";
import { badge, h, link, notice, prose, table } from "./dom.js";
import { empty, filter, pager, topicLink } from "./lists.js";
import { bytes, count, duration, millis, percent } from "./units.js";

/** The health warns from this part of a share on. */
const SHARE_WARNING_PERCENT = 80;

const renderAccounts = (accounts) => accounts.length > 0 && [
  h("h2", "Largest accounts"),
  table(accounts, "", {
    Account: ({ account }) => link(account, "clients", { filter: account }),
    "#Share used": ({ share_percent }) =>
      h(share_percent < SHARE_WARNING_PERCENT ? "span" : "span.badge.degraded", percent(share_percent)),
    "#Work": (account) => percent(account.work_percent),
    "#Connections": (account) => count(account.connections),
    "#Requests": (account) => bytes(account.request_bytes || null),
    "#Replies": (account) => bytes(account.reply_bytes || null),
    "#Sessions": (account) => bytes(account.session_bytes || null),
    "#Groups": (account) => bytes(account.group_bytes || null),
    "#Queues": (account) => bytes(account.queue_bytes || null),
    "#Transactions": (account) => bytes(account.transaction_bytes || null),
  }),
  h("p.muted", "An account is a user, or an application at an address.",
    " Sizes are memory, and work is a fraction of one core.",
    " At 100 % of its share an account waits or is refused, while the others are unaffected."),
  h("h2", "Connections"),
];

const renderClients = ({ rows, total, omitted, unreachable, accounts }) => [
  unreachable.length > 0 && notice("degraded", `No answer from broker ${unreachable.join(", ")}: the list lacks those connections.`),
  renderAccounts(accounts),
  table(rows, empty("No client is connected."), {
    Client: (client) => [client.name || "unnamed", client.software && h("div.muted", client.software)],
    Address: (client) => client.address,
    User: rows.some((client) => client.principal) && ((client) => client.principal || "cluster key"),
    Protocol: (client) => client.protocol,
    "Broker/shard": (client) => `${client.broker}/${client.shard}`,
    "#Age": (client) => millis(client.age_ms),
    "#Received": (client) => bytes(client.bytes_in),
    "#Sent": (client) => bytes(client.bytes_out),
  }),
  pager(total),
  h("p.muted", "One row for each connection, the busiest first. Those of the console are named corelog-admin.",
    omitted > 0 && ` The filter also finds the ${count(omitted)} less busy ones that are not listed.`),
];

export const clients = {
  title: () => "Clients",
  right: "cluster",
  panels: () => [{ controls: () => filter("Name, address or account contains") }, { api: "clients", name: "the clients", refreshMs: 5000, render: renderClients }],
};

const renderUsers = (data) => (data
  ? [
    table(data.rows, empty("There are no users."), {
      User: (user) => user.principal,
      Login: (user) => (user.has_password ? "password" : "certificate or token"),
      Roles: (user) => user.roles.join(", ") || "–",
      Quotas: (user) => {
    const text = ({ quota, limit, client }) => `${quota} ${limit}${client ? ` for client ${client}` : ""}`;
    return user.quotas ? user.quotas.map(text).join(", ") || "–" : "hidden";
  },
    }),
    pager(data.total),
  ]
  : h("p.card", prose("This cluster has no key, so it has no users or rules: every client may do everything. `corelogd init` secures it.")));

const renderRules = (data) => data && [
  h("h2", "Rules"),
  table(data.rows, empty("There are no rules. Only the built-in roles have rights."), {
    Principal: (rule) => rule.principal,
    Permission: (rule) => badge(rule.permission.toLowerCase()),
    Operation: (rule) => rule.operation,
    Kind: (rule) => rule.kind,
    Name: (rule) => rule.name + (rule.prefixed ? "*" : ""),
    Host: (rule) => rule.host ?? "any",
  }),
  pager(data.total, "rules"),
  h("p.muted", prose("`corelog user add`, `corelog grant` and `corelog revoke` change users and rules.")),
];

export const users = {
  title: () => "Users and rules",
  right: "cluster",
  panels: (query) => [
    { controls: () => filter("User, role or resource contains", ["skip", "rules"]) },
    { api: "users", name: "the users", refreshMs: 10000, render: renderUsers },
    { api: "rules", name: "the rules", parameters: { ...query, skip: query.rules ?? "" }, refreshMs: 10000, render: renderRules },
  ],
};

const mayAbort = (transaction) => transaction.state === "open" && transaction.actions.length > 0;

const renderTransactions = ({ rows, total }) => [
  table(rows, empty("No transaction is open."), {
    "Transactional id": (transaction) => transaction.id,
    State: (transaction) => badge(transaction.state),
    "#Open for": (transaction) => duration(transaction.open_seconds),
    "#Timeout": (transaction) => millis(transaction.timeout_ms),
    "#Lanes": (transaction) => count(transaction.lanes),
    "First topics": (transaction) => h("span.line", transaction.topics.map(topicLink)),
    Action: rows.some(mayAbort) && ((transaction) => (mayAbort(transaction) ? actionButtons(transaction.actions, { id: transaction.id }) : "–")),
  }),
  pager(total),
  h("p.muted", "An open transaction holds up the consumers of its partitions that read committed records."),
];

export const transactions = {
  title: () => "Open transactions",
  panels: () => [{ controls: () => filter("Id contains") }, { api: "transactions", name: "the transactions", refreshMs: 3000, render: renderTransactions }],
};
