// Links to the services that use a volume, an image or a secret.

import { path } from "../core/api.js";
import { h } from "../core/dom.js";
import { link } from "../core/widgets.js";

const LINKS_MAX = 6;

/** @param {string[]} services Each as `APP/SERVICE`. */
export function serviceLinks(services) {
  if (!services.length) return h("span", { class: "muted" }, "unused");
  const one = (/** @type {string} */ name) => link(path`/apps/${name.split("/")[0] ?? ""}`, name.replace("/", "."));
  const more = services.length - LINKS_MAX;
  return h("span", { class: "row" }, services.slice(0, LINKS_MAX).map(one), more > 0 && `and ${more} more`);
}
