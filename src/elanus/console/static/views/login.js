/** The sign-in page. */

import { notice } from "../components/blocks.js";
import { form, input, labelled, whileBusy } from "../components/controls.js";
import { logo } from "../components/shell.js";
import { ApiError, messageOf } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { server, signIn } from "../lib/session.js";

/** Show the page until the user has signed in. */
export function askToSignIn() {
  return new Promise((resolve) => {
    const content = server.login === "token" ? linkNeeded() : passwordForm(() => resolve(undefined));
    fill(document.body, h("main", "login", h("div", "brand", logo(), "Elanus"), content));
    document.querySelector("input")?.focus();
  });
}

/** @param {() => void} onSignedIn */
function passwordForm(onSignedIn) {
  const user = input({ required: true, autocomplete: "username", autocapitalize: "none" });
  const password = input({ required: true, type: "password", autocomplete: "current-password" });
  const problem = h("div");
  const submit = h("button", "button primary", "Sign in");
  const attempt = async () => {
    try {
      await signIn(user.value, password.value);
      onSignedIn();
    } catch (error) {
      const isWrong = error instanceof ApiError && error.status === 401;
      fill(problem, notice("bad", isWrong ? "The user name or password is wrong." : messageOf(error)));
      password.select();
    }
  };
  const heading = h("div", "", h("h1", "", "Sign in"), h("p", "subtitle", `to the server at ${location.host}`));
  const fields = [labelled("User", user), labelled("Password", password)];
  return form("card stack", () => whileBusy(submit, attempt), heading, fields, problem, submit);
}

function linkNeeded() {
  addEventListener("hashchange", () => location.reload());
  const advice = [
    "The link that ",
    h("code", "", "elanus ui"),
    " prints works once. Run the command again for a new one.",
  ];
  return h("div", "card stack", h("h1", "", "This link has expired"), h("p", "muted", advice));
}
