/** A user's API keys. */

/** @import {Context} from "../lib/router.js" */
import { badge, card, codeBlock, notice, padded, table } from "../components/blocks.js";
import { button, input, labelled, select } from "../components/controls.js";
import { openDialog, openForm, removeButton } from "../components/dialog.js";
import { call } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime } from "../lib/format.js";
import { refresh } from "../lib/router.js";

/** @typedef {{keyId: string, description: string, created: string, expires: string}} ApiKey */

const DAY_S = 86400;
/** @type {[string, string][]} */
const LIFETIMES = [
  ["30", "In 30 days"],
  ["90", "In 90 days"],
  ["365", "In a year"],
  ["", "Never"],
];

/**
 * @param {Context} context
 * @param {string} userName
 */
export async function keysCard({ can, signal, user }, userName) {
  /** @type {ApiKey[]} */
  const keys = await call("elanus/keys/list", { userName }, { signal });
  const mayChange = userName === user || can("UpdateUser");
  const rows = table(
    "API keys of the user",
    [
      { title: "Key id", cell: (key) => h("code", "", key.keyId) },
      { title: "Description", kind: "wrap", cell: (key) => key.description },
      { title: "Created", cell: (key) => dateTime(Date.parse(key.created)) },
      { title: "Expires", kind: "wrap", cell: expiry },
      mayChange && { title: "Actions", kind: "actions", cell: revokeButton },
    ],
    keys,
  );
  const create = mayChange && button("New key", () => createKey(userName), { kind: "small", icon: "plus" });
  return card("API keys", create, keys.length ? rows : padded(h("p", "muted", "No keys.")));
}

/** @param {ApiKey} key */
function expiry({ expires }) {
  if (!expires) return "Never";
  return [dateTime(Date.parse(expires)), " ", Date.parse(expires) <= Date.now() && badge("Expired", "bad")];
}

/** @param {ApiKey} key */
function revokeButton({ keyId }) {
  const title = `Revoke the key ${keyId}`;
  const action = () => call("elanus/keys/revoke", { keyId }).then(() => "Revoked the key");
  const warning = "Clients that use this key lose access at once.";
  return removeButton("close", { title, warning, submit: "Revoke key", action });
}

/** @param {string} userName */
function createKey(userName) {
  const description = input();
  const days = select(LIFETIMES, "90");
  let token = "";
  openForm({
    title: `New API key for ${userName}`,
    content: [labelled("Description", description), labelled("Expires", days)],
    submit: "Create key",
    async action() {
      const expiresInSeconds = days.value ? Number(days.value) * DAY_S : null;
      ({ token } = await call("elanus/keys/create", { userName, description: description.value, expiresInSeconds }));
      return "Created the key";
    },
    after() {
      const body = h(
        "div",
        "dialog-body",
        notice("info", "Copy the key now. It is not shown again."),
        codeBlock(token),
      );
      openDialog("Your API key", "wide", body).addEventListener("close", () => refresh());
    },
  });
}
