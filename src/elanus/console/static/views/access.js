/** Users and roles. Details are fetched for the selected one only, since there may be thousands. */

/** @import {Child} from "../lib/dom.js" */
/** @import {Context} from "../lib/router.js" */
import { card, empty, notice, padded, pageHeader, table } from "../components/blocks.js";
import { button, iconButton, input, labelled, select } from "../components/controls.js";
import { confirmDestroy, openForm, removeButton } from "../components/dialog.js";
import { toast } from "../components/toast.js";
import { call } from "../lib/api.js";
import { fill, h, uniqueId } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { href, navigate, refresh } from "../lib/router.js";
import { server, signOut } from "../lib/session.js";
import { keysCard } from "./api_keys.js";

/** @typedef {{privilege: string, dbName: string, objectType: string, objectName: string}} Grant */

const NAMES_SHOWN = 100;
const GROUPS = ["Collection", "Database", "Cluster"].flatMap((level) =>
  ["ReadOnly", "ReadWrite", "Admin"].map((kind) => level + kind),
);

/** @param {Context} context */
export async function render(context) {
  const { can, query, signal, user } = context;
  const mayList = can("SelectOwnership");
  /** @type {string[][]} */
  const [users, roles] = mayList
    ? await Promise.all(["users", "roles"].map((kind) => call(`${kind}/list`, {}, { signal })))
    : [[user], []];
  const role = query.get("role");
  const chosen = query.get("user") ?? (users.includes(user) ? user : users[0]);
  const isUnknown = mayList && !(role ? roles.includes(role) : users.includes(chosen));
  const details = isUnknown
    ? h(
        "div",
        "card",
        empty("users", `There is no ${role ? `role ${role}` : `user ${chosen}`}`, "Choose one from the list."),
      )
    : await Promise.all(
        role ? [roleCard(context, role)] : [userCard(context, chosen, roles), keysCard(context, chosen)],
      );
  const lists = [
    namesCard("Users", "user", users, role ? "" : chosen, can("CreateOwnership") && createUser),
    mayList && namesCard("Roles", "role", roles, role, can("CreateOwnership") && createRole),
  ];
  const unenforced = notice(
    "info",
    "Access control is off, so anybody who can connect may do everything. The setting ",
    h("code", "", "access.enabled"),
    " turns it on.",
  );
  return h(
    "div",
    "page",
    pageHeader("Users and roles", "Users have roles, and roles have privileges"),
    server.login === "none" && unenforced,
    h("div", "master-detail", h("div", "stack", lists), h("div", "stack", details)),
  );
}

/**
 * @param {string} title
 * @param {string} noun
 * @param {string[]} names
 * @param {string | null} chosen
 * @param {(() => void) | false} create
 */
function namesCard(title, noun, names, chosen, create) {
  const list = h("nav", { class: "places", "aria-label": title });
  const box = input({ "aria-label": `Find a ${noun}`, placeholder: "Find", oninput: () => show() });
  const show = () => {
    const found = names.filter((name) => name.toLowerCase().includes(box.value.toLowerCase()));
    const links = found
      .slice(0, NAMES_SHOWN)
      .map((name) =>
        h("a", { href: href(["access"], { [noun]: name }), "aria-current": name === chosen && "true" }, name),
      );
    fill(
      list,
      links.length ? links : h("p", "muted", "None"),
      found.length > NAMES_SHOWN && h("small", "", `and ${count(found.length - NAMES_SHOWN)} more`),
    );
  };
  show();
  return card(title, create && iconButton("plus", `New ${noun}`, create), padded(names.length > 10 && box, list));
}

const passwordInput = (autocomplete = "new-password") => input({ type: "password", required: true, autocomplete });

function createUser() {
  const [name, password] = [input({ required: true }), passwordInput()];
  openForm({
    title: "New user",
    content: [labelled("Name", name), labelled("Password", password, "At least 6 characters")],
    submit: "Create",
    action: () =>
      call("users/create", { userName: name.value, password: password.value }).then(() => `Created ${name.value}`),
    after: () => navigate(href(["access"], { user: name.value })),
  });
}

function createRole() {
  const name = input({ required: true });
  openForm({
    title: "New role",
    content: [labelled("Name", name)],
    submit: "Create",
    action: () => call("roles/create", { roleName: name.value }).then(() => `Created ${name.value}`),
    after: () => navigate(href(["access"], { role: name.value })),
  });
}

/** @type {(noun: string, name: string, warning: string) => Child} */
const dropButton = (noun, name, warning) => {
  const action = () => call(`${noun}s/drop`, { [`${noun}Name`]: name }).then(() => `Dropped ${name}`);
  const drop = () =>
    confirmDestroy({
      title: `Drop ${name}`,
      warning,
      typed: name,
      submit: `Drop ${noun}`,
      action,
      after: () => navigate("#/access"),
    });
  return button("Drop", drop, { kind: "small destructive" });
};

/**
 * @param {Context} context
 * @param {string} userName
 * @param {string[]} allRoles
 */
async function userCard({ can, signal, user }, userName, allRoles) {
  /** @type {string[]} */
  const roles = await call("users/describe", { userName }, { signal });
  const offered = allRoles.filter((name) => name !== "public" && !roles.includes(name));
  const addRole = () => {
    const role = select([["", "Choose a role"], ...offered], "", { required: true });
    const action = () =>
      call("users/grant_role", { userName, roleName: role.value }).then(() => `${userName} has the role ${role.value}`);
    openForm({ title: `Add a role to ${userName}`, content: [labelled("Role", role)], submit: "Add role", action });
  };
  const changePassword = () => {
    const [old, fresh] = [passwordInput("current-password"), passwordInput()];
    openForm({
      title: `Change the password of ${userName}`,
      content: [
        (user !== "root" || userName === user) &&
          labelled("Current password", old, userName !== user && "Only root can reset a password without it"),
        labelled("New password", fresh),
      ],
      submit: "Change password",
      action: () =>
        call("users/update_password", { userName, password: old.value, newPassword: fresh.value }).then(
          () => "Changed the password",
        ),
      after: userName === user ? signOut : refresh,
    });
  };
  /** @param {string} roleName */
  const revoke = (roleName) =>
    removeButton("close", {
      title: `Remove the role ${roleName}`,
      warning:
        userName === user
          ? "This is your own role. You lose its privileges at once, and may be unable to take it back."
          : `${userName} loses its privileges at once.`,
      submit: "Remove role",
      action: () => call("users/revoke_role", { userName, roleName }).then(() => `Removed the role ${roleName}`),
    });
  const rows = table(
    "Roles of the user",
    [
      { title: "Role", cell: (role) => h("a", { class: "strong", href: href(["access"], { role }) }, role) },
      can("ManageOwnership") && { title: "Actions", kind: "actions", cell: revoke },
    ],
    roles,
  );
  const actions = [
    can("ManageOwnership") &&
      offered.length > 0 &&
      userName !== "root" &&
      button("Add role", addRole, { kind: "small", icon: "plus" }),
    (userName === user || can("UpdateUser")) && button("Change password", changePassword, { kind: "small" }),
    can("DropOwnership") &&
      userName !== "root" &&
      dropButton("user", userName, "The user's clients lose access at once."),
  ];
  const none =
    userName === "root"
      ? "root has every privilege, and needs no roles."
      : "No roles, besides public, which every user has.";
  return card(`User ${userName}`, actions.flat(), roles.length ? rows : padded(h("p", "muted", none)));
}

/**
 * @param {Context} context
 * @param {string} roleName
 */
async function roleCard({ can, signal }, roleName) {
  /** @type {Grant[]} */
  const grants = await call("roles/describe", { roleName, dbName: "*" }, { signal });
  /** @param {Grant} grant */
  const revoke = (grant) =>
    removeButton("close", {
      title: `Revoke ${grant.privilege}`,
      warning: `The users of ${roleName} lose this privilege on ${grant.dbName}.${grant.objectName} at once.`,
      submit: "Revoke",
      action: () => call("roles/revoke_privilege", { roleName, ...grant }).then(() => `Revoked ${grant.privilege}`),
    });
  /** @param {string} name */
  const scope = (name) => (name === "*" ? h("span", "muted", "All") : name);
  const rows = table(
    "Privileges of the role",
    [
      { title: "Privilege", cell: (grant) => h("span", "strong", grant.privilege) },
      { title: "Database", cell: (grant) => scope(grant.dbName) },
      { title: "Object", cell: (grant) => scope(grant.objectName) },
      can("ManageOwnership") && { title: "Actions", kind: "actions", cell: revoke },
    ],
    grants,
  );
  const actions = [
    can("ManageOwnership") && button("Grant", () => grantTo(roleName), { kind: "small", icon: "plus" }),
    can("DropOwnership") &&
      !["admin", "public"].includes(roleName) &&
      dropButton("role", roleName, "Revoke its privileges first."),
  ];
  const none = roleName === "admin" ? "admin has every privilege." : "No privileges yet.";
  return card(`Role ${roleName}`, actions.flat(), grants.length ? rows : padded(h("p", "muted", none)));
}

/** @param {string} roleName */
async function grantTo(roleName) {
  const names = [...new Set([...GROUPS, ...(await call("elanus/session")).privileges])];
  const known = h(
    "datalist",
    { id: uniqueId() },
    names.map((value) => h("option", { value })),
  );
  const privilege = input({ required: true, list: known.id, placeholder: GROUPS[0] });
  const [database, collection] = [input({ required: true, value: "default" }), input({ required: true, value: "*" })];
  openForm({
    title: `Grant a privilege to ${roleName}`,
    content: [
      labelled("Privilege or group", privilege),
      known,
      h(
        "div",
        "form-row",
        labelled("Database", database, "* for all"),
        labelled("Collection", collection, "* for all"),
      ),
    ],
    submit: "Grant",
    async action() {
      await call("roles/grant_privilege_v2", {
        roleName,
        privilege: privilege.value,
        dbName: database.value,
        collectionName: collection.value,
      });
      const absent = await findAbsent(database.value, collection.value).catch(() => "");
      if (absent) toast(`You see no ${absent}. If that is a typing error, revoke the grant.`, "warning");
      return `Granted ${privilege.value}`;
    },
  });
}

/**
 * Return which of a grant's names the user cannot find, or "". A grant may precede what it names, so that is no error.
 * @param {string} dbName
 * @param {string} collectionName
 */
async function findAbsent(dbName, collectionName) {
  if (dbName === "*") return "";
  if (dbName !== "default" && !(await call("databases/list")).includes(dbName)) return `database ${dbName}`;
  if (collectionName === "*" || (await call("collections/has", { dbName, collectionName })).has) return "";
  return `collection ${collectionName} in ${dbName}`;
}
