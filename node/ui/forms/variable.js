// The form that sets or removes a variable.

import { field } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { changeDialog, targetOf } from "./change.js";
import { checkboxes, serviceOf, showFields, textArea, textInput } from "./controls.js";
import { RESET, forServices } from "./override.js";

/** @param {Api.App} deployed */
export function variableForm({ app, spec }) {
  const all = spec.services ?? {};
  const variablesOf = (/** @type {string} */ service) => Object.keys(all[service]?.environment ?? {});
  const known = [...new Set(Object.keys(all).flatMap(variablesOf))].sort();

  const services = checkboxes("Services", Object.keys(all), () => Object.keys(all).length === 1);
  let hasChosen = false;
  services.element.oninput = () => (hasChosen = true);

  // Several services often share a variable, and must all get its new value.
  const selectUsers = () => {
    if (hasChosen || services.boxes.length === 1) return;
    for (const box of services.boxes) box.checked = variablesOf(box.value).includes(name.value.trim());
  };
  const name = textInput({ class: "mono", list: "variable-names", oninput: selectUsers });
  const suggestions = known.map((one) => h("option", { value: one }));

  // The field starts empty, so that it shows no password, and no masked value can be written back.
  const value = textArea();
  const help = "Every viewer of the namespace can read it. Keep a password in a secret.";
  const valueField = h("fieldset", null, field("Value", value, help));
  const remove = h("input", { type: "checkbox", oninput: () => showFields(valueField, !remove.checked) });

  changeDialog(targetOf(app), {
    title: "Change a variable",
    fields: [
      field("Name", name),
      h("datalist", { id: "variable-names" }, suggestions),
      valueField,
      field("Remove the variable", remove),
      services.element,
    ],
    change: (current) => {
      const key = name.value.trim();
      const chosen = services.selected();
      for (const service of chosen) serviceOf(current, service);

      return {
        override: forServices(chosen, { environment: { [key]: remove.checked ? RESET : value.value } }),
        unchanged: "A variable that comes from a secret changes only with that secret.",
        done: `${remove.checked ? "Removed" : "Set"} ${key} in ${chosen.map((one) => `${app}.${one}`).join(", ")}.`,
      };
    },
  });
}
