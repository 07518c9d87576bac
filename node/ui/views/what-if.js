// What if: the user selects machines or sites to lose, or machines to add, and the picture shows the forecast.

import { animateMoves, applyForecast, destination, reasons, summary } from "../cluster/forecast.js";
import { followCluster, references } from "../cluster/overview.js";
import { picture } from "../cluster/picture.js";
import { send } from "../core/api.js";
import { h, keep, update } from "../core/dom.js";
import { setQuery } from "../core/router.js";
import { can } from "../core/session.js";
import { empty, errorNotice, notice } from "../core/states.js";
import { table } from "../core/table.js";
import { button, card, pageHeader } from "../core/widgets.js";

/** @typedef {import("../cluster/overview.js").Machine} Machine */
/** @typedef {import("../cluster/forecast.js").Forecast} Forecast */

/** The pause after a change of the selection, in which the user may select more. */
const DELAY_MS = 400;
const ADDED_MAX = 200;

/** @type {import("../core/router.js").View} */
export function whatIf({ root, query, signal }) {
  if (!can("cluster")) {
    root.append(
      pageHeader("What if"),
      card(
        null,
        empty(
          "A forecast needs a cluster administrator",
          "It covers all namespaces. Sign in with a token from `rialto token create --cluster-admin`.",
        ),
      ),
    );
    return;
  }
  const lose = new Set(query.get("lose")?.split(",").filter(Boolean));
  /** @type {Machine[]} */
  let current = [];
  let reference = references([]);
  /** @type {{forecast: Forecast, machines: Machine[]} | null} */
  let result = null;
  /** @type {unknown} */
  let failure = null;
  /** @type {AbortController | null} The forecast that is running. */
  let running = null;

  const add = keep(
    h("input", {
      type: "number",
      min: 0,
      max: ADDED_MAX,
      value: query.get("add") ?? 0,
      "aria-label": "Machines to add",
      oninput: simulate,
    }),
  );
  const like = keep(h("select", { "aria-label": "Machine to copy", onchange: simulate }));
  const added = () => Math.max(0, Math.min(ADDED_MAX, Math.trunc(add.valueAsNumber) || 0));
  const marked = () =>
    current.map((machine) => (lose.has(reference(machine)) ? { ...machine, state: "lost" } : machine));
  const draw = picture("Select the machines that fail", (machine) => {
    if (machine.state === "added" || machine.state === "down") return;
    if (!lose.delete(reference(machine))) lose.add(reference(machine));
    void simulate();
  });
  /** @type {(rows: import("../cluster/forecast.js").Move[]) => HTMLElement} */
  const moves = table({
    key: (move) => move.task,
    empty: null,
    columns: [
      { title: "Task", cell: (move) => move.task, sort: (move) => move.task },
      { title: "From", cell: (move) => move.from ?? "–", sort: (move) => move.from ?? "" },
      { title: "To", cell: (move) => destination(move, result?.forecast ?? null), sort: (move) => move.to ?? "" },
    ],
  });

  async function simulate() {
    running?.abort();
    setQuery({ lose: [...lose].join(","), add: added() || null, like: added() ? like.value : null });
    const own = lose.size || added() ? new AbortController() : null;
    [running, result, failure] = [own, null, null];
    redraw();
    if (!own) return;
    const ended = AbortSignal.any([signal, own.signal]);
    try {
      await new Promise((resolve) => setTimeout(resolve, DELAY_MS));
      const before = marked();
      const body = { lose: [...lose], add: added() ? [{ count: added(), like: like.value }] : [] };
      const forecast = await (await send("/v1/foresee", { method: "POST", body, signal: ended })).json();
      result = { forecast, machines: applyForecast(before, forecast) };
    } catch (error) {
      if (ended.aborted) return;
      failure = error;
    }
    running = null;
    redraw();
    animateMoves(root);
  }

  /** A menu that selects all machines of a site, if there are several. */
  function siteMenu() {
    const up = current.filter(({ state }) => state !== "down");
    const siteOf = (/** @type {Machine} */ { site }) => site ?? "default";
    const sites = [...new Set(up.map(siteOf))].sort();
    const onchange = (/** @type {Event} */ event) => {
      const menu = /** @type {HTMLSelectElement} */ (event.target);
      for (const machine of up) if (siteOf(machine) === menu.value) lose.add(reference(machine));
      menu.value = "";
      void simulate();
    };
    const options = sites.map((site) => h("option", { key: site, value: site }, site));
    return (
      sites.length > 1 &&
      h("select", { "aria-label": "Site to lose", onchange }, h("option", { value: "" }, "Lose a site…"), options)
    );
  }

  function reset() {
    lose.clear();
    add.value = "0";
    void simulate();
  }

  function status() {
    if (result) return summary(result.forecast);
    if (failure) return errorNotice(failure);
    if (running)
      return h(
        "div",
        { class: "notice info", role: "status" },
        h("span", { class: "spinner" }),
        "Simulating the cluster. With hundreds of machines, this takes up to a minute.",
      );
    return notice(
      "info",
      "Select machines to lose, or add some.",
      "The real scheduler then runs on a copy of the cluster. Nothing changes here.",
    );
  }

  const { redraw } = followCluster(root, signal, ({ machines }) => {
    const isFirst = !current.length;
    [current, reference] = [machines, references(machines)];
    const names = machines.filter(({ state }) => state !== "down").map(reference);
    update(
      like,
      names.map((name) => h("option", { key: name, selected: name === query.get("like") }, name)),
    );
    if (isFirst && machines.length) queueMicrotask(simulate);
    const actions = [
      siteMenu(),
      h("div", { class: "row addition" }, "Add", add, "like", like),
      button("Reset", reset, { disabled: !lose.size && !added() }),
    ];
    return [
      pageHeader("What if", { subtitle: "See where tasks would go if machines failed or joined", actions }),
      h("div", { class: "stack notices" }, status()),
      draw(result?.machines ?? marked()),
      result &&
        h(
          "div",
          { class: "columns" },
          result.forecast.moves.length > 0 && card("Moves", moves(result.forecast.moves)),
          reasons(result.forecast),
        ),
    ];
  });
}
