//! The `corelogd` commands that do not start a broker.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use corelog_broker::add_brokers::{Plan, Request};
use corelog_broker::init::{self, AUTHORITIES_FILE, CONFIG_FILE, KEY_FILE, PROFILE_FILE};
use corelog_broker::keys::RotationStep;
use corelog_broker::{Inspection, StartError};
use corelog_protocol::shell::quoted;

use crate::{rescue, restore, say};

#[derive(Subcommand)]
pub enum Tool {
    /// Creates a secured cluster: writes its configuration, its key, and the profile of its first admin.
    ///
    /// Run it once, on any machine. It starts nothing, and never overwrites a key or a profile.
    Init {
        /// Host name or IP address of each broker, with or without :PORT.
        #[arg(value_name = "HOST", required_unless_present = "config")]
        hosts: Vec<String>,
        /// Secures an existing cluster instead: writes a key next to this configuration file, and adds the key's path
        /// to the file. Creates the configuration file if the broker has none yet.
        #[arg(long, value_name = "FILE", conflicts_with_all = ["hosts", "data", "folder"])]
        config: Option<PathBuf>,
        /// Data directory of each broker. Repeat the option for several disks. The default is /var/lib/corelog/data, or
        /// `data` in the current directory for brokers on loopback.
        #[arg(long, value_name = "DIRECTORY")]
        data: Vec<PathBuf>,
        /// Folder for the files that each broker needs.
        #[arg(long, default_value = "cluster")]
        folder: PathBuf,
        /// File for the first admin's profile.
        #[arg(long, value_name = "FILE", default_value = PROFILE_FILE)]
        profile: PathBuf,
    },
    /// Performs the next of three steps that replace the CA in a cluster key: trust a new CA, sign with it, drop the
    /// old one.
    ///
    /// After each step, copy the key to all brokers. The brokers do not need a restart.
    RotateKey {
        /// The cluster key file.
        #[arg(value_name = "KEY")]
        key: PathBuf,
        /// Also writes the trusted CAs into this profile. Repeat the option for several profiles.
        #[arg(long, value_name = "FILE")]
        profile: Vec<PathBuf>,
        /// Only updates the profiles, without performing a rotation step.
        #[arg(long, requires = "profile")]
        profiles_only: bool,
    },
    /// Checks the data directories of a stopped broker for damaged, missing and outdated files, and shows disk usage by
    /// segment and by topic.
    ///
    /// Changes nothing. The exit code is 1 if data is damaged.
    Inspect {
        /// Data directories of one broker. Topic names are stored in the broker's first directory.
        #[arg(required = true, value_name = "DIRECTORY")]
        directories: Vec<PathBuf>,
        /// Writes the records of this topic to stdout instead, in the format that `corelog produce --format json`
        /// reads.
        #[arg(long, value_name = "TOPIC")]
        export: Option<String>,
    },
    /// Writes the files that new brokers need to join this broker, and prints which commands to run where.
    ///
    /// Run it on this broker's host. It starts nothing, and adds the new brokers to this broker's configuration.
    AddBrokers {
        /// Host name or IP address of each new broker, with or without :PORT. A NUMBER@ prefix sets its broker number.
        #[arg(value_name = "HOST", required = true)]
        hosts: Vec<String>,
        /// This broker's configuration file. Created if it does not exist yet.
        #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
        config: PathBuf,
        /// Data directory of this broker, if it is not in the configuration. Repeat the option for several.
        #[arg(long, value_name = "DIRECTORY")]
        data: Vec<PathBuf>,
        /// Address at which the new brokers reach this broker, if this broker is not in a cluster yet.
        #[arg(long, value_name = "HOST[:PORT]")]
        address: Option<String>,
        /// Output folder. A subfolder is created in it for each new broker.
        #[arg(long)]
        folder: Option<PathBuf>,
        /// Shows the steps, without writing anything.
        #[arg(long)]
        dry_run: bool,
    },
    /// Creates a new cluster from the data directories of stopped brokers: from a backup, or after the quorum is
    /// permanently lost.
    ///
    /// The new cluster has a new id, and never contacts a broker of the old one. The command shows what the new cluster
    /// would contain and what would be missing, and asks for confirmation. Without a terminal it needs --yes. If
    /// interrupted, run it again.
    ///
    /// For brokers on several hosts, first run it on each host with --write-survey. Copy the surveys to all hosts, and
    /// run it on each with --surveys.
    Recover(rescue::RecoverArguments),
    /// Creates a new cluster from a restore point in a bucket: after a total loss, as a drill, or to get one topic
    /// back.
    ///
    /// It fills empty data directories for a single broker, and starts nothing. Only compacted topics, queues and group
    /// state are copied; all other records are served from the bucket. If interrupted, run it again.
    Restore(restore::RestoreArguments),
}

impl Tool {
    /// Returns the exit code.
    pub fn run(&self) -> Result<i32, StartError> {
        match self {
            Self::Init { config: Some(file), profile, .. } => {
                init::secure_existing(file, profile)?;
                let key = file.with_file_name(KEY_FILE);
                say(&format!(
                    "Wrote {} and {}, and named the key in {}.\n\n1. Copy the key to each broker, \
                     beside its configuration, and set `key = \"{KEY_FILE}\"` in [security] \
                     there.\n2. Stop all brokers, then start them. A secured broker does not talk \
                     to one without the key.\n{}",
                    key.display(),
                    profile.display(),
                    file.display(),
                    last_step(profile)
                ));
            }
            Self::Init { hosts, config: None, data, folder, profile } => {
                let settings = init::new_cluster(hosts, data, folder, profile)?;
                let (addresses, _) = settings.bootstrap_addresses()?;
                let config = folder.join(CONFIG_FILE);
                say(&format!(
                    "Wrote {config}, {} and {}.\n\n\
                     1. Copy the folder {} to each host.\n\
                     2. Start each broker:{}\n{}",
                    folder.join(KEY_FILE).display(),
                    profile.display(),
                    folder.display(),
                    start_commands(&config, &settings.data[0], &addresses),
                    last_step(profile),
                    config = config.display(),
                ));
            }
            Self::RotateKey { key, profile, profiles_only: true } => {
                init::update_profiles(key, profile)?;
                say("The profiles now trust the authorities of the key.");
            }
            Self::RotateKey { key, profile, profiles_only: false } => {
                say(&rotation_advice(init::rotate_key(key, profile)?, key));
            }
            Self::AddBrokers { hosts, config, data, address, folder, dry_run } => {
                let plan = Plan::new(&Request {
                    config,
                    data,
                    address: address.as_deref(),
                    hosts,
                    folder: folder.as_deref().unwrap_or(Path::new("")),
                })?;
                if !dry_run {
                    plan.write()?;
                }
                say(&join_advice(&plan, config, *dry_run));
            }
            Self::Restore(arguments) => restore::restore(arguments)?,
            Self::Recover(arguments) => return rescue::recover(arguments),
            Self::Inspect { directories, export: Some(topic) } => {
                return rescue::export(directories, topic);
            }
            Self::Inspect { directories, export: None } => {
                let inspection = Inspection::read(directories)?;
                say(&inspection.to_string());
                return Ok(i32::from(inspection.damaged_files() > 0));
            }
        }
        Ok(0)
    }
}

fn join_advice(plan: &Plan, config: &Path, is_dry_run: bool) -> String {
    let mut steps = Vec::new();
    if plan.needs_restart {
        steps.push(format!(
            "Stop this broker, and start it again:\n   corelogd --config {}",
            quoted(&config.to_string_lossy())
        ));
    }
    for new in &plan.new_brokers {
        let (folder, file) = (new.folder.display(), new.folder.join(CONFIG_FILE));
        steps.push(format!(
            "Copy the folder {folder} to the host of {}, check `data` and `rack` in its file, and \
             start broker {}:\n   corelogd --config {}",
            new.address,
            new.number,
            quoted(&file.to_string_lossy())
        ));
    }
    let copies = if plan.broker_count >= 3 && plan.broker_count - plan.new_brokers.len() < 3 {
        "Replicate all data to three brokers, then spread the load:\n   corelog cluster replicas 3"
    } else {
        "Healing gives new brokers their share within minutes. To do that now:"
    };
    let replace = match &plan.new_brokers[..] {
        [new] => format!(
            "\n   If it replaces a lost broker, first: corelog cluster remove OLD --onto {}",
            new.number
        ),
        _ => String::new(),
    };
    steps.push(format!("{copies}\n   corelog cluster balance{replace}"));
    steps.push(
        "Add the new addresses to your clients and profiles, so that they can start while \
        this broker is down."
            .into(),
    );
    let numbered: Vec<String> =
        (1..).zip(steps).map(|(number, step)| format!("{number}. {step}")).collect();
    let (verb, secret) = (
        if is_dry_run { "Would write" } else { "Wrote" },
        if plan.is_secured() { " Each has the cluster key: keep it secret." } else { "" },
    );
    format!(
        "{verb} {}, and a folder for each new broker.{secret}\n\n{}",
        config.display(),
        numbered.join("\n")
    )
}

/// Returns the commands that start the brokers. Brokers on loopback share one host, so each needs its own address and
/// its own data directory.
fn start_commands(config: &Path, data: &Path, addresses: &[String]) -> String {
    let command = format!("corelogd --config {}", quoted(&config.to_string_lossy()));
    let on_loopback = |address: &String| {
        let address: SocketAddr = address.replace("localhost:", "127.0.0.1:").parse().ok()?;
        address.ip().is_loopback().then_some(address)
    };
    match addresses.iter().map(on_loopback).collect::<Option<Vec<_>>>() {
        Some(addresses) if addresses.len() > 1 => {
            let lines = (1..).zip(addresses).map(|(number, address)| {
                let data = quoted(&format!("{}-{number}", data.display()));
                format!("\n   {command} --listen {address} --data {data}")
            });
            lines.collect()
        }
        _ => format!(" {command}"),
    }
}

fn last_step(profile: &Path) -> String {
    format!(
        "3. Add a user: CORELOG_PROFILE={} corelog user add NAME --produce TOPIC > NAME.profile\n\n\
         Keep the key and the profile secret: each gives full access.",
        profile.display()
    )
}

fn rotation_advice(step: RotationStep, key: &Path) -> String {
    let copy = format!(
        "Copy {} to all brokers. Each applies it within 10 s, or on SIGHUP.",
        key.display()
    );
    let authorities = key.with_file_name(AUTHORITIES_FILE);
    let authorities = authorities.display();
    match step {
        RotationStep::TrustNew => format!(
            "Step 1 of 3: the key trusts a new authority in addition to the old one.\n{copy}\nGive all \
             clients both authorities from {authorities}; --profiles-only writes them into \
             profiles.\nFor Kafka clients, put them into the file or setting that has the old \
             authority, and restart them.\nRun this command again only after both: the next step locks out each \
             broker and client that lacks the new one."
        ),
        RotationStep::SignWithNew => format!(
            "Step 2 of 3: the new authority signs, and the old one is still trusted.\n{copy}\n\
             Run this command again when all brokers have it."
        ),
        RotationStep::DropOld => format!(
            "Step 3 of 3: the old authority is dropped.\n{copy}\n\
             Clients trust the old one until they get {authorities} again."
        ),
    }
}
