// The form that sets or removes a variable.

import { field } from "../core/dialog.js";
import { h } from "../core/dom.js";
import { changeDialog, targetOf } from "./change.js";
import { checkboxes, serviceOf, showFields, textArea, textInput } from "./controls.js";
import { RESET, forServices } from "./override.js";
import { failure } from "./result.js";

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
      // The secret wins over the variable, so the change would hold only in the other services.
      const fromSecret = (/** @type {string} */ service) =>
        Object.hasOwn(serviceOf(current, service).container?.network?.task?.secret_env ?? {}, key);
      const bound = chosen.filter(fromSecret);
      if (bound.length) {
        throw failure(
          `${key} comes from a secret in ${bound.join(", ")}`,
          "Change that secret, or its use with Update.",
        );
      }

      return {
        override: forServices(chosen, { environment: { [key]: remove.checked ? RESET : value.value } }),
        done: `${remove.checked ? "Removed" : "Set"} ${key} in ${chosen.map((one) => `${app}.${one}`).join(", ")}.`,
      };
    },
  });
}
