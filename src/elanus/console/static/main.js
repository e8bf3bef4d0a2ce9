/** The console's entry point: signs in, and renders the view that the URL names. */

/** @import {Child} from "./lib/dom.js" */
/** @import {Context} from "./lib/router.js" */
import { empty, failure } from "./components/blocks.js";
import { createShell, restoreTheme, SECTIONS } from "./components/shell.js";
import { toasts } from "./components/toast.js";
import { events } from "./lib/api.js";
import { fill, h } from "./lib/dom.js";
import { current } from "./lib/router.js";
import { resume, rightsOn, signOut } from "./lib/session.js";
import { latest } from "./lib/tasks.js";
import { acceptDroppedFiles } from "./views/import/drop.js";
import { askToSignIn } from "./views/login.js";

/** @type {Map<string, () => Promise<{render: (context: Context) => Promise<Child>}>>} By the path's first part. */
const VIEWS = new Map(
  Object.entries({
    "": () => import("./views/overview/page.js"),
    collections: () => import("./views/collections/list.js"),
    import: () => import("./views/import/page.js"),
    "slow-queries": () => import("./views/slow_queries.js"),
    requests: () => import("./views/requests.js"),
    recall: () => import("./views/recall.js"),
    access: () => import("./views/access.js"),
    settings: () => import("./views/settings.js"),
  }),
);

async function start() {
  restoreTheme();
  if (!(await resume())) await askToSignIn();
  events.addEventListener("unauthenticated", signOut);
  const shell = createShell();
  fill(document.body, shell.element, toasts);
  acceptDroppedFiles();
  const nextSignal = latest(new AbortController().signal);
  addEventListener("hashchange", () => show(shell, nextSignal()));
  await show(shell, nextSignal());
}

/**
 * Render the current URL. The previous view stays, dimmed, until the new one has its data.
 * @param {ReturnType<typeof createShell>} shell
 * @param {AbortSignal} signal
 */
async function show(shell, signal) {
  if (location.hash.startsWith("#token=")) return location.reload();
  const { path, query } = current();
  const [section = "", dbName, collectionName] = path;
  const load = collectionName ? () => import("./views/collections/page.js") : VIEWS.get(section);
  const title = collectionName ?? SECTIONS.find(([name]) => name === section)?.[1];
  document.title = title ? `${title} · Elanus` : "Elanus";
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  shell.setSection(section === "import" ? "collections" : section);
  shell.main.ariaBusy = "true";
  let content;
  try {
    const [view, rights] = await Promise.all([load?.(), rightsOn({ dbName, collectionName }, signal)]);
    shell.setUser(rights);
    content = view ? await view.render({ path, query, signal, ...rights }) : notFound();
  } catch (error) {
    content = [h("h1", "hidden", "Error"), failure(error)];
  }
  if (signal.aborted) return;
  fill(shell.main, content);
  shell.main.ariaBusy = null;
  shell.main.scrollTo(0, 0);
  /** @type {HTMLElement} */ (shell.main.querySelector("[autofocus]") ?? shell.main).focus({ preventScroll: true });
}

function notFound() {
  const home = h("a", { class: "button", href: "#/" }, "Go to the overview");
  return [h("h1", "hidden", "Not found"), empty("search", "There is no such page", "Check the address.", home)];
}

start().catch((error) => fill(document.body, h("main", "", failure(error))));
