/** The sign-in page. */

import { notice } from "../components/blocks.js";
import { form, input, labelled, whileBusy } from "../components/controls.js";
import { logo } from "../components/shell.js";
import { ApiError, messageOf } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { server, signIn, signInWithToken } from "../lib/session.js";

/** Show the page until the user has signed in. */
export function askToSignIn() {
  return new Promise((resolve) => {
    const content = server.login === "token" ? linkNeeded() : signInForms(() => resolve(undefined));
    fill(document.body, h("main", "login", h("div", "brand", logo(), "Elanus"), content));
    document.querySelector("input")?.focus();
  });
}

/**
 * @typedef {object} Method A way to sign in.
 * @property {HTMLElement[]} fields
 * @property {HTMLInputElement} secret
 * @property {() => Promise<void>} verify
 * @property {string} wrong What to say if the server gives no reason.
 * @property {string} other The label of the button that leads to the other way.
 */

/** @returns {Method} */
function byPassword() {
  const user = input({ required: true, autocomplete: "username", autocapitalize: "none" });
  const secret = input({ required: true, type: "password", autocomplete: "current-password" });
  return {
    fields: [labelled("User", user), labelled("Password", secret)],
    secret,
    verify: () => signIn(user.value, secret.value),
    wrong: "The user name or password is wrong.",
    other: "Use an API key or a token",
  };
}

/** @returns {Method} */
function byToken() {
  const secret = input({ required: true, type: "password", autocomplete: "off" });
  return {
    fields: [labelled("API key or OIDC token", secret)],
    secret,
    verify: () => signInWithToken(secret.value),
    wrong: "The server does not know this key or token.",
    other: "Use a password",
  };
}

/** @param {() => void} onSignedIn */
function signInForms(onSignedIn) {
  const card = h("div", "card");
  /** @param {boolean} usesToken */
  const show = (usesToken) => {
    const onSwitch = () => show(!usesToken);
    fill(card, signInForm(usesToken ? byToken() : byPassword(), onSignedIn, onSwitch));
    card.querySelector("input")?.focus();
  };
  show(false);
  return card;
}

/**
 * @param {Method} method
 * @param {() => void} onSignedIn
 * @param {() => void} onSwitch
 */
function signInForm(method, onSignedIn, onSwitch) {
  const problem = h("div");
  const submit = h("button", "button primary", "Sign in");
  const other = h("button", { class: "button", type: "button", onclick: onSwitch }, method.other);
  const attempt = async () => {
    try {
      await method.verify();
      onSignedIn();
    } catch (error) {
      const isWrong = error instanceof ApiError && error.status === 401;
      const reason = /auth check failure, (.+)/.exec(messageOf(error))?.[1];
      const refusal = reason ? `${reason[0].toUpperCase()}${reason.slice(1)}.` : method.wrong;
      fill(problem, notice("bad", isWrong ? refusal : messageOf(error)));
      method.secret.select();
    }
  };
  const heading = h("div", "", h("h1", "", "Sign in"), h("p", "subtitle", `to the server at ${location.host}`));
  return form("stack", () => whileBusy(submit, attempt), heading, method.fields, problem, submit, other);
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
