// The controls of the deploy page that change its draft: the file list and the options.

import { field, formDialog } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { button } from "../core/widgets.js";
import { picked } from "./files.js";

/** @typedef {import("./draft.js").Draft} Draft */
/** @typedef {import("./files.js").Picked} Picked */

/** More files than this are listed in a menu. */
const TABS_MAX = 6;

/** @param {Draft} draft @param {Set<string>} faulty The paths with errors. @param {(path: string) => void} open */
export function fileTabs(draft, faulty, open) {
  const paths = draft.files.map((file) => file.path);
  if (paths.length > TABS_MAX) {
    const onchange = (/** @type {Event} */ event) => open(/** @type {HTMLSelectElement} */ (event.currentTarget).value);
    const options = paths.map((path) => h("option", { key: path, value: path, selected: path === draft.open }, path));
    return h("select", { "aria-label": "File", key: draft.open, onchange }, options);
  }
  return paths.map((path) => {
    const attributes = { class: `file-tab ${faulty.has(path) ? "bad toned" : ""}`, key: path, type: "button" };
    return h("button", { ...attributes, "aria-pressed": String(path === draft.open), onclick: () => open(path) }, path);
  });
}

/** @param {Draft} draft @param {(list: Picked) => void} add @param {() => void} changed */
export function fileButtons(draft, add, changed) {
  const picker = (/** @type {string} */ label, /** @type {Record<string, boolean>} */ kind) => {
    const onchange = () => {
      if (input.files) add(picked(input.files));
      input.value = "";
    };
    const input = h("input", { type: "file", hidden: true, onchange, ...kind });
    return [input, button(label, () => input.click(), { small: true, icon: "upload" })];
  };
  const create = () => {
    const input = h("input", { required: true, placeholder: ".env", class: "mono" });
    const submit = async () => {
      const path = input.value.trim().replace(/^\.\//, "");
      if (draft.files.some((file) => file.path === path)) throw new Error(`The upload already has ${path}`);
      draft.files.push({ path, text: "" });
      draft.open = path;
      changed();
    };
    const body = field("Path", input, "For example `.env` or `conf/nginx.conf`.");
    return formDialog({ title: "New file", body, confirm: "Create", submit });
  };
  const remove = () => {
    draft.removeCurrent();
    changed();
  };
  return [
    picker("Files", { multiple: true }),
    picker("Directory", { webkitdirectory: true }),
    button("", create, { small: true, icon: "plus", title: "New file" }),
    button("", remove, { small: true, icon: "trash", title: "Remove this file" }),
  ];
}

/** @param {Draft} draft @param {() => void} changed */
export function optionFields(draft, changed) {
  /** @param {keyof Draft["options"]} name @param {HTMLInputElement | HTMLTextAreaElement} control */
  const bound = (name, control = h("input", { autocomplete: "off", spellcheck: "false" })) => {
    control.value = draft.options[name];
    control.oninput = () => {
      draft.options[name] = control.value;
      changed();
    };
    return control;
  };
  const onchange = () => {
    draft.resolve = resolve.checked;
    changed();
  };
  const resolve = h("input", { type: "checkbox", checked: draft.resolve, onchange });
  return [
    field("App name", bound("app"), "The default is `name` in the file, or the name of the directory."),
    h(
      "details",
      null,
      h("summary", null, "More options"),
      h(
        "div",
        { class: "stack" },
        field(
          "Variables",
          bound("variables", h("textarea", { rows: 3 })),
          "One `NAME=VALUE` per line. They override `.env`.",
        ),
        field("Profiles", bound("profiles"), "Separate several with commas."),
        field("Compose files", bound("composeFiles"), "Paths in the upload, separated by commas. Later ones win."),
        field("Look up image tags again", resolve),
      ),
    ),
  ];
}
