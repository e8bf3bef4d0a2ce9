/** The Policies tab: row-level security, its policies and the tags of principals. Also the choice of a principal. */

/** @import {Context} from "../../lib/router.js" */
/** @import {Collection, Target} from "../../lib/schema.js" */
import { badge, card, empty, notice, padded, table } from "../../components/blocks.js";
import { button, checkbox, form, iconButton, input, labelled, select } from "../../components/controls.js";
import { confirmDestroy, openForm, removeButton } from "../../components/dialog.js";
import { ControlError } from "../../components/problems.js";
import { call } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { stringify } from "../../lib/json.js";
import { isPrincipalFixed, setViewer } from "../../lib/principal.js";
import { collectionHref, navigate, refresh } from "../../lib/router.js";
import { fromPairs } from "../../lib/schema.js";
import { parsed } from "../../lib/typed_values.js";

/**
 * @typedef {object} Policy
 * @property {string} policyName
 * @property {string} policyType
 * @property {string[]} actions
 * @property {string} usingExpr
 * @property {string} checkExpr
 * @property {string} description
 */

const READS = ["query", "query_iterator", "search", "search_iterator", "hybrid_search"];
const ACTIONS = [...READS, "insert", "upsert", "delete"];
const PRINCIPALS_SHOWN = 50;
/** The server refuses `rls.force` while the policies are off, so this property holds its value for that time. */
const SUSPENDED_FORCE = "console.suspended_rls_force";

/**
 * @param {Context} context
 * @param {Collection} collection
 */
export async function render(context, collection) {
  const { target } = collection;
  const options = { signal: context.signal };
  const [policies, principals] = await Promise.all([
    call("elanus/row_policies/list", target, options),
    call("elanus/principals/list", target, options),
  ]);
  return [
    switchCard(context, collection),
    policyCard(context, collection, policies),
    await principalCard(context, target, principals),
  ];
}

/**
 * @param {Context} context
 * @param {Collection} collection
 */
function switchCard({ can }, { target, isProtected, isForced, described }) {
  const wasForced = fromPairs(described.properties)[SUSPENDED_FORCE] === "true";
  /** @type {(label: string, warning: string, properties: object, done: string) => HTMLElement} */
  const change = (label, warning, properties, done) => {
    const action = () => call("collections/alter_properties", { ...target, properties }).then(() => done);
    const ask = () => confirmDestroy({ title: `Row-level security: ${label}`, warning, submit: label, action });
    return button(`${label}…`, ask, { kind: "small" });
  };
  const turnOn = change(
    "Turn on",
    "Requests that name no principal will be refused, and so will those to which no policy applies.",
    { "rls.enabled": true, ...(wasForced && { "rls.force": true, [SUSPENDED_FORCE]: false }) },
    "Row-level security is on",
  );
  const turnOff = change(
    "Turn off",
    "Every client that may read this collection will see all its rows.",
    { "rls.enabled": false, ...((isForced || wasForced) && { "rls.force": false, [SUSPENDED_FORCE]: isForced }) },
    "Row-level security is off",
  );
  const force = change(
    isForced ? "Allow skipping" : "Forbid skipping",
    `Users with the privilege SkipRLS will ${isForced ? "be" : "no longer be"} able to read and write all rows.`,
    { "rls.force": !isForced },
    `Skipping the policies is ${isForced ? "allowed" : "forbidden"}`,
  );
  const state = isProtected
    ? `On: each request must name a principal${isForced ? ", and none may skip the policies" : " or skip the policies"}.`
    : `Off: policies are stored, but do not apply.${wasForced ? " Turning them on here forbids skipping again." : ""}`;
  const controls = can("CreateCollection") && can("ManageRLS") && (isProtected ? [force, turnOff] : turnOn);
  return card("Row-level security", controls, padded(h("p", "", state)));
}

/**
 * @param {Context} context
 * @param {Collection} collection
 * @param {Policy[]} policies
 */
function policyCard({ can }, { target, takesPolicies }, policies) {
  /** @param {Policy} policy */
  const actions = (policy) => {
    const { policyName } = policy;
    return [
      iconButton("edit", `Edit ${policyName}`, () => editPolicy(target, policy)),
      removeButton("trash", {
        title: `Drop ${policyName}`,
        warning: `Principals will ${policy.policyType === "restrictive" ? "gain" : "lose"} access to rows at once.`,
        submit: "Drop policy",
        action: () => call("elanus/row_policies/drop", { ...target, policyName }).then(() => `Dropped ${policyName}`),
      }),
    ];
  };
  const rows = table(
    "Row policies",
    [
      { title: "Name", cell: (one) => [h("span", "strong", one.policyName), h("small", "block", one.description)] },
      { title: "Type", cell: (one) => badge(one.policyType) },
      { title: "Applies to", kind: "wrap muted detail", cell: (one) => one.actions.join(", ") },
      { title: "Stored rows", kind: "wrap", cell: (one) => h("code", "", one.usingExpr) },
      { title: "Written rows", kind: "wrap", cell: (one) => h("code", "", one.checkExpr) },
      can("ManageRLS") && { title: "Actions", kind: "actions", cell: actions },
    ],
    policies,
  );
  const prepare = () =>
    confirmDestroy({
      title: "Prepare policies",
      warning: "Until you turn row-level security on, the policies do not apply, and every reader sees all rows.",
      submit: "Prepare",
      action: () =>
        call("collections/alter_properties", { ...target, properties: { "rls.enabled": false } }).then(
          () => "Policies can be prepared",
        ),
    });
  const control = takesPolicies
    ? button("New policy", () => editPolicy(target), { kind: "small", icon: "plus" })
    : can("CreateCollection") && button("Prepare policies…", prepare, { kind: "small" });
  const none = takesPolicies ? "No policies yet." : "Turn row-level security on first, or prepare policies for later.";
  return card("Policies", can("ManageRLS") && control, policies.length ? rows : padded(h("p", "muted", none)));
}

/**
 * @param {Target} target
 * @param {Policy} [policy] The policy to replace.
 */
function editPolicy(target, policy) {
  const name = input({ required: true, value: policy?.policyName, disabled: !!policy });
  const type = select(["permissive", "restrictive"], policy?.policyType);
  const boxes = ACTIONS.map((action) => checkbox(action, (policy?.actions ?? READS).includes(action)));
  const using = input({ value: policy?.usingExpr, placeholder: "owner == $current_principal" });
  const check = input({ value: policy?.checkExpr });
  const description = input({ value: policy?.description });
  openForm({
    title: policy ? `Edit ${policy.policyName}` : "New policy",
    content: [
      h("div", "form-row", labelled("Name", name), labelled("Type", type)),
      h(
        "div",
        { class: "row", role: "group", "aria-label": "Actions" },
        boxes.map((box) => box.element),
      ),
      labelled("Stored rows", using, "The rows that may be read, replaced or deleted"),
      labelled("Written rows", check, "The rows that may be inserted or upserted"),
      labelled("Description", description),
    ],
    submit: "Save",
    async action() {
      await call(`elanus/row_policies/${policy ? "update" : "create"}`, {
        ...target,
        policyName: name.value,
        policyType: type.value,
        actions: ACTIONS.filter((_, index) => boxes[index].control.checked),
        usingExpr: using.value,
        checkExpr: check.value,
        description: description.value,
      });
      return `Saved ${name.value}`;
    },
  });
}

/**
 * List the principals that have tags. Tags are fetched for the chosen one only, since there may be thousands.
 * @param {Context} context
 * @param {Target} target
 * @param {string[]} names
 */
async function principalCard({ can, query, signal }, target, names) {
  const principalName = query.get("principal") ?? names[0] ?? "";
  /** @param {string} principal */
  const linkTo = (principal) => collectionHref(target, "policies", { principal });
  const box = input({ value: principalName, required: true });
  const finder = form("row", () => navigate(linkTo(box.value)), labelled("Principal", box));
  const links = names.slice(0, PRINCIPALS_SHOWN).map((name) => h("a", { href: linkTo(name) }, name));
  const more = names.length > PRINCIPALS_SHOWN && h("small", "", `and ${count(names.length - PRINCIPALS_SHOWN)} more`);
  const named = { ...target, principalName };
  const tags = principalName ? Object.entries(await call("elanus/principals/get_tags", named, { signal })) : [];
  /** @param {[string, unknown]} tag */
  const remove = ([key]) =>
    removeButton("close", {
      title: `Delete the tag ${key}`,
      warning: `The policies that use it no longer have a value for ${principalName}.`,
      submit: "Delete tag",
      action: () => call("elanus/principals/delete_tags", { ...named, tagKeys: [key] }).then(() => `Deleted ${key}`),
    });
  const rows = table(
    "Tags of the principal",
    [
      { title: "Tag", cell: ([key]) => h("span", "strong", key) },
      { title: "Value", kind: "wrap", cell: ([, value]) => h("code", "", stringify(value)) },
      can("ManageRLS") && { title: "Actions", kind: "actions", cell: remove },
    ],
    tags,
  );
  const set = () => {
    const [name, key, value] = [box.value, "", ""].map((text) => input({ required: true, value: text }));
    openForm({
      title: "Set a tag",
      content: [
        labelled("Principal", name),
        labelled("Tag", key),
        labelled("Value", value, 'A text, or JSON such as 3 or ["sales", "legal"]'),
      ],
      submit: "Set",
      async action() {
        const body = { ...target, principalName: name.value, tags: { [key.value]: tagValue(value) } };
        await call("elanus/principals/set_tags", body);
        return `Set ${key.value}`;
      },
      after: () => navigate(linkTo(name.value)),
    });
  };
  return card(
    "Tags of principals",
    can("ManageRLS") && button("Set a tag", set, { kind: "small", icon: "plus" }),
    padded(finder, h("div", "row", links, more)),
    tags.length ? rows : padded(h("p", "muted", "No tags.")),
  );
}

/** @param {HTMLInputElement} box Return its JSON value, or else its text. Throws a ControlError for broken JSON. */
function tagValue(box) {
  const value = parsed(box.value);
  if (value !== undefined) return value;
  if (/^\s*["[{]/.test(box.value)) throw new ControlError(box, 'Write the value as sales, 3 or ["sales", "legal"].');
  return box.value;
}

/**
 * Return the buttons that choose as whom the rows of a protected collection are read and written.
 * @param {Context} context
 * @param {Collection} collection
 */
function viewerButtons({ can, user }, { target, isForced }) {
  const choose = () => {
    const isConfined = !can("ActAsPrincipal");
    const name = input({ required: true, value: target.rlsPrincipal ?? (isConfined ? user : "") });
    const hint = isConfined ? "Another principal than your own needs the privilege ActAsPrincipal" : undefined;
    const action = async () => {
      setViewer(target, { rlsPrincipal: name.value });
      return `Showing the rows of ${name.value}`;
    };
    openForm({ title: "View as a principal", content: [labelled("Principal", name, hint)], submit: "View", action });
  };
  /** @param {{skipRls: true}} [viewer] */
  const show = (viewer) => {
    setViewer(target, viewer);
    refresh();
  };
  return [
    isPrincipalFixed() ? target.skipRls && button("Show my rows", () => show()) : button("View as…", choose),
    can("SkipRLS") && !isForced && !target.skipRls && button("Show all rows", () => show({ skipRls: true })),
  ];
}

/**
 * Return what a protected collection shows in place of its rows, until the user has chosen a principal.
 * @param {Context} context
 * @param {Collection} collection
 */
export function askForViewer(context, collection) {
  const advice = "Choose the principal whose rows you want to see.";
  return empty("lock", "This collection has row-level security", advice, viewerButtons(context, collection));
}

/**
 * Return the notice that says whose rows are shown.
 * @param {Context} context
 * @param {Collection} collection
 */
export function viewerNotice(context, collection) {
  const { rlsPrincipal } = collection.target;
  const text = rlsPrincipal ? `You read and write as the principal ${rlsPrincipal}.` : "Row policies are skipped.";
  return notice("info", h("div", "row", text, viewerButtons(context, collection)));
}
