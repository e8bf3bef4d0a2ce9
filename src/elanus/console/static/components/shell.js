/** The frame around every view: navigation, theme and user. */

/** @import {Rights} from "../lib/session.js" */
/** @import {IconName} from "./icons.js" */
import { ROOT } from "../lib/api.js";
import { fill, h } from "../lib/dom.js";
import { href } from "../lib/router.js";
import { server, signOut } from "../lib/session.js";
import { button, iconButton } from "./controls.js";
import { icon } from "./icons.js";
import { openPalette } from "./palette.js";

const THEME = "elanus.theme";

/** @type {[path: string, title: string, icon: IconName, privilege?: string][]} */
export const SECTIONS = [
  ["", "Overview", "overview"],
  ["collections", "Collections", "collections"],
  ["requests", "Requests", "play"],
  ["slow-queries", "Slow queries", "slow"],
  ["recall", "Recall", "recall"],
  ["access", "Users and roles", "users"],
  ["settings", "Settings", "settings", "MonitorServer"],
];

export const logo = () => h("img", { src: "icon.svg", alt: "", width: 26, height: 26 });

/** Apply the theme that the user chose, if any. Otherwise the page follows the system's. */
export function restoreTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem(THEME) ?? "";
  dispatchEvent(new Event("themechange"));
}

function toggleTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  if ((localStorage.getItem(THEME) ?? system) !== system) localStorage.removeItem(THEME);
  else localStorage.setItem(THEME, system === "dark" ? "light" : "dark");
  restoreTheme();
}

export function createShell() {
  const main = h("main", { tabindex: 0 });
  const links = SECTIONS.map(([path, title, name]) => h("a", { href: href([path]) }, icon(name), title));
  const user = h("span", "user");
  let offered = SECTIONS;
  const jump = button("Go to…", () => openPalette(offered), { icon: "search", kind: "jump" });
  jump.append(h("kbd", "", /Mac/.test(navigator.userAgent) ? "⌘K" : "Ctrl K"));
  addEventListener("keydown", (event) => {
    if (event.key !== "k" || !(event.ctrlKey || event.metaKey) || document.querySelector("dialog")) return;
    event.preventDefault();
    jump.click();
  });
  const reference = { class: "button square quiet", href: new URL("docs", ROOT), title: "REST API reference" };
  const sidebar = h(
    "header",
    "sidebar",
    button("Skip to content", () => main.focus(), { kind: "skip" }),
    h("a", { class: "brand", href: "#/" }, logo(), "Elanus"),
    jump,
    h("nav", { "aria-label": "Main" }, links),
    h(
      "div",
      "sidebar-foot",
      user,
      server.login !== "token" && h("a", reference, icon("book")),
      iconButton("theme", "Switch between light and dark", toggleTheme),
      server.login === "password" && iconButton("leave", "Sign out", signOut),
    ),
  );
  return {
    element: h("div", "shell", sidebar, main),
    main,
    /** @param {string} section Mark this section as the current one. */
    setSection(section) {
      for (const [index, link] of links.entries()) link.ariaCurrent = SECTIONS[index][0] === section ? "page" : null;
    },
    /** @param {Rights} rights Show the user's name, and only the sections that the user may see. */
    setUser({ user: name, can }) {
      fill(user, name || `Version ${server.version}`);
      offered = SECTIONS.filter(([, , , privilege]) => !privilege || can(privilege));
      for (const [index, link] of links.entries()) link.hidden = !offered.includes(SECTIONS[index]);
    },
  };
}
