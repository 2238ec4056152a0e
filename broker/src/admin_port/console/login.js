// Sends the login form as JSON. After a success the browser has the session's cookie, and opens the wanted page.

const [form, button, problem] = ["form", "button", "#problem"].map((selector) => document.querySelector(selector));

/** Returns the reason for a failure, or "" after a success. */
async function logIn() {
  const body = JSON.stringify(Object.fromEntries(new FormData(form)));
  try {
    const response = await fetch("login", { method: "POST", headers: { "Content-Type": "application/json" }, body });
    return response.ok ? "" : await response.text();
  } catch {
    return "this console's broker does not answer";
  }
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  button.disabled = true;
  problem.textContent = await logIn();
  problem.hidden = !problem.textContent;
  button.disabled = false;
  if (problem.hidden) location.replace(`./${location.hash}`);
  else form.elements.password.select();
});

document.documentElement.style.colorScheme = localStorage.theme ?? "";
