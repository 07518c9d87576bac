// URLs: every view has one under /ui/, and the selected namespace is its parameter `namespace`.

import { homeNamespace, session } from "./session.js";

const BASE = "/ui";

/**
 * @typedef {object} Context
 * @property {HTMLElement} root The empty element that the view fills.
 * @property {Record<string, string>} params The decoded values of the route's `:name` segments.
 * @property {URLSearchParams} query
 * @property {AbortSignal} signal Aborted when the user leaves the view.
 */
/** @typedef {(context: Context) => void | Promise<void>} View */
/**
 * @typedef {object} Route
 * @property {string} path For example `/apps/:app/:tab?`.
 * @property {string} title
 * @property {() => Promise<View>} load
 * @property {string} [section] Makes the route a tab under this entry of the menu.
 * @property {string} [key] The key that opens it after `g`.
 * @property {Api.Role | "cluster"} [role] The least role that sees it in the navigation.
 */
/** @typedef {Record<string, string | number | null | undefined>} Query */

/**
 * The URL of a view, in the selected namespace unless `query` names another: href(path`/apps/${name}`).
 * @param {string} to
 * @param {Query} [query]
 */
export function href(to, query = {}) {
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries({ namespace: session.namespace, ...query })) {
    const isImplied = name === "namespace" && value === homeNamespace();
    if (value !== null && value !== undefined && value !== "" && !isImplied) search.set(name, String(value));
  }
  return BASE + to + (search.size ? `?${search}` : "");
}

/** Opens a URL from {@link href}. @param {string} url */
export function navigate(url) {
  if (url !== location.pathname + location.search) history.pushState(null, "", url);
  dispatchEvent(new PopStateEvent("popstate"));
}

/** Records state of the current view in its URL, without rendering it again. @param {Query} changes */
export function setQuery(changes) {
  const query = { ...Object.fromEntries(new URLSearchParams(location.search)), ...changes };
  history.replaceState(null, "", href(currentPath(), query));
}

/** The path of the current view, without the base. */
export function currentPath() {
  return location.pathname.slice(BASE.length) || "/";
}

/** Finds the first route that matches the current URL. @param {Route[]} routes */
export function match(routes) {
  const segments = currentPath().split("/").filter(Boolean);
  for (const route of routes) {
    const pattern = route.path.split("/").filter(Boolean);
    /** @type {Record<string, string>} */
    const params = {};
    const fits = pattern.every((part, index) => {
      const segment = segments[index];
      if (!part.startsWith(":")) return part === segment;
      if (segment === undefined) return part.endsWith("?");
      try {
        params[part.replace(/[:?]/g, "")] = decodeURIComponent(segment);
        return true;
      } catch {
        return false;
      }
    });
    if (fits && segments.length <= pattern.length) return { route, params };
  }
  return null;
}

/** Calls `render` after each change of the URL, and follows links to views without a reload. @param {() => void} render */
export function startRouter(render) {
  addEventListener("popstate", render);
  addEventListener("click", (event) => {
    const link = event.target instanceof Element ? event.target.closest("a") : null;
    const url = link?.getAttribute("href");
    const isModified = event.button !== 0 || event.metaKey || event.ctrlKey || event.shiftKey || event.altKey;
    if (!url?.startsWith(`${BASE}/`) || link?.hasAttribute("target") || isModified || event.defaultPrevented) return;
    event.preventDefault();
    navigate(url);
  });
}
