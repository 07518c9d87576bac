// The card with the standing forecast: what the loss of one machine or rack would leave down.

import { api } from "../core/api.js";
import { h } from "../core/dom.js";
import { icon } from "../core/icons.js";
import { live } from "../core/live.js";
import { menu } from "../core/menu.js";
import { href } from "../core/router.js";
import { can } from "../core/session.js";
import { notice, prose } from "../core/states.js";
import { action, card, time } from "../core/widgets.js";

/**
 * @typedef {object} Forecast The fields of `GET /v1/forecast` that the card shows.
 * @property {string} mode
 * @property {string} state
 * @property {string} summary
 * @property {string | null} checked_at
 * @property {{text: string}[]} risks
 * @property {boolean | null} survives
 * @property {string[]} [assumptions]
 */

const RISKS_MAX = 10;

/** No text of the forecast starts with a name. @param {string} text */
const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;

/** @param {string} mode */
function controls(mode) {
  /** @type {(label: string, next: string) => HTMLElement} */
  const setMode = (label, next) => action(label, () => api.put("/v1/forecast", { mode: next }), { small: true });
  return [
    h("a", { class: "button small", href: href("/what-if") }, icon("whatif"), "What if"),
    mode === "off" ? setMode("Switch on", "auto") : menu([setMode("Switch off", "off")]),
  ];
}

/** @param {AbortSignal} signal */
export function forecastCard(signal) {
  const root = h("div", { class: "standing-forecast" });
  /** @returns {Promise<Forecast>} */
  const load = () => api.get("/v1/forecast", { signal });
  const render = (
    /** @type {Forecast} */ { mode, state, summary, checked_at: checkedAt, risks, survives, assumptions = [] },
  ) => {
    const tone = survives === false ? "bad" : risks.length || state === "failed" ? "warn" : survives ? "ok" : "info";
    const items = risks.slice(0, RISKS_MAX).map(({ text }) => h("li", null, prose(sentence(text))));
    const rest = risks.length > RISKS_MAX && h("li", null, prose("`rialto forecast status` lists the others."));
    const actions = can("cluster") && controls(mode);
    const checked = checkedAt && ["Checked ", time(checkedAt), "."];
    return card(
      { title: "Forecast", actions },
      notice(tone, sentence(summary), checked, risks.length > 0 && h("ul", null, items, rest)),
      assumptions.map((text) => h("p", { class: "muted" }, `It assumes that ${text}.`)),
    );
  };
  live(root, signal, load, render, { everyMs: 3000 });
  return root;
}
