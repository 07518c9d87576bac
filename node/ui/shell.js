// The frame around every view: navigation, namespace, user, theme and keyboard shortcuts.

import { api } from "./core/api.js";
import { dialog } from "./core/dialog.js";
import { h, update } from "./core/dom.js";
import { icon } from "./core/icons.js";
import { pause } from "./core/live.js";
import { currentPath, href, navigate } from "./core/router.js";
import { can, session } from "./core/session.js";
import { button, facts, tabs } from "./core/widgets.js";
import { routes, sections } from "./routes.js";

const THEME = "rialto.theme";
const NAMESPACES_EVERY_MS = 15_000;

/** Applies the theme that the user chose. Without a choice, the system's applies. */
export function applyTheme() {
  const theme = localStorage.getItem(THEME);
  if (theme) document.documentElement.dataset.theme = theme;
}

function toggleTheme() {
  const current =
    localStorage.getItem(THEME) ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  localStorage.setItem(THEME, current === "dark" ? "light" : "dark");
  applyTheme();
  dispatchEvent(new Event("rialto:theme"));
}

function destinations() {
  return routes.filter((route) => route.section && can(route.role ?? "viewer"));
}

/** The destination that the current view is, or that lists what it shows. */
function currentDestination() {
  return destinations().find((route) => route.path === `/${currentPath().split("/")[1]}`);
}

function menuLinks() {
  const current = currentDestination()?.section;
  return sections.map(({ title, icon: name }) => {
    const first = destinations().find((route) => route.section === title);
    return first && h("a", { href: href(first.path), "aria-current": title === current && "page" }, icon(name), title);
  });
}

/** The pages under the current entry of the menu. The page of a single object has its own tabs instead. */
function sectionTabs() {
  const current = currentDestination();
  const siblings = destinations().filter((route) => route.section === current?.section);
  if (siblings.length < 2 || current?.path !== currentPath().replace(/\/$/, "")) return null;
  return tabs(
    siblings.map((route) => [route.title, href(route.path), route === current]),
    "Pages",
  );
}

/** @param {AbortSignal} signal */
function namespacePicker(signal) {
  const section = currentDestination();
  const select = h("select", { onchange: () => navigate(href(section?.path ?? "/", { namespace: select.value })) });
  const draw = () => {
    const names = [...new Set([...session.namespaces, session.namespace])];
    update(
      select,
      names.map((name) => h("option", { key: name, selected: name === session.namespace }, name)),
    );
  };
  const follow = async () => {
    await pause(NAMESPACES_EVERY_MS, signal);
    if (signal.aborted) return;
    /** @type {Api.Namespaces | null} */
    const list = await api.get("/v1/namespaces", { query: { namespace: null }, signal }).catch(() => null);
    if (list) session.namespaces = list.namespaces.map((namespace) => namespace.name);
    draw();
    void follow();
  };
  draw();
  void follow();
  return h("label", { class: "namespace" }, h("span", null, "Namespace"), select);
}

/** @param {HTMLElement} main @param {AbortSignal} signal @param {() => void} signOut */
export function shell(main, signal, signOut) {
  const toggle = () => menu.setAttribute("aria-expanded", String(sidebar.classList.toggle("open")));
  const menu = h(
    "button",
    { class: "button quiet menu", "aria-label": "Menu", "aria-expanded": "false", onclick: toggle },
    icon("menu"),
  );
  const role = can("cluster") ? "cluster admin" : session.user?.role;
  const sidebar = h(
    "aside",
    { class: "sidebar" },
    h("div", { class: "top" }, h("a", { class: "brand", href: href("/") }, icon("logo"), "Rialto"), menu),
    namespacePicker(signal),
    h("nav", { "aria-label": "Main" }, menuLinks()),
    h(
      "footer",
      null,
      h("div", { class: "user" }, h("strong", null, session.user?.user), h("small", null, role)),
      button("", toggleTheme, { kind: "quiet", small: true, icon: "theme", title: "Switch theme" }),
      button("", signOut, { kind: "quiet", small: true, icon: "signout", title: "Sign out" }),
    ),
  );
  const skip = h("button", { class: "button skip", onclick: () => main.focus() }, "Skip to content");
  return [skip, sidebar, h("div", { class: "page" }, sectionTabs(), main)];
}

function showShortcuts() {
  /** @type {Array<[string, string]>} */
  const views = destinations().flatMap((route) => (route.key ? [[`g then ${route.key}`, route.title]] : []));
  dialog(
    "Keyboard shortcuts",
    facts([
      ...views,
      ["/", "Filter or search"],
      ["Arrow keys", "Move between machines in the picture"],
      ["?", "This list"],
    ]),
  );
}

export function startShortcuts() {
  let previous = "";
  addEventListener("keydown", (event) => {
    const isTyping = event.target instanceof Element && event.target.closest("input, textarea, select, dialog");
    if (!session.user || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
    const route = previous === "g" && destinations().find(({ key }) => key === event.key);
    previous = event.key;
    if (route) navigate(href(route.path));
    else if (event.key === "?") showShortcuts();
    else if (event.key === "/")
      /** @type {HTMLElement | null} */ (document.querySelector("input[type=search]"))?.focus();
    else return;
    event.preventDefault();
  });
}
