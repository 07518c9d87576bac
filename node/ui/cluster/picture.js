// The picture of all machines with their tasks. Its detail depends on the number of machines:
//
//   cards  names every task
//   tiles  has a square for every task
//   cells  has one element per machine, filled in the colours of its tasks
//
// The machines are grouped by site if there are several.

import { path } from "../core/api.js";
import { h, keep, update } from "../core/dom.js";
import { byName, bytes, cores, count, listed, number, percent } from "../core/format.js";
import { href, setQuery } from "../core/router.js";
import { badge, card, meter, segmented } from "../core/widgets.js";
import { references, taskUrl } from "./overview.js";
import { OTHER, Palette } from "./palette.js";
import { bySite, describePath } from "./paths.js";

/** @typedef {import("./overview.js").Machine} Machine */
/** @typedef {import("./overview.js").Task} Task */

const CARDS_MAX = 12;
const TILES_MAX = 120;
/** With more sites than this, only a machine's tooltip names its site. */
const SITES_MAX = 60;
/** A card with more tasks than this shows squares. */
const NAMED_MAX = 24;
/** The number of squares in a card and in a tile. */
const SQUARES_MAX = { cards: 300, tiles: 40 };
/** The states of tasks that are drawn in full colour. */
const SOLID = ["running", "moved"];

/**
 * Creates a picture once per view. The result takes the current machines and returns the picture's card.
 * @param {string} title
 * @param {(machine: Machine) => void} [select] Makes machines buttons. Otherwise they link to their pages.
 */
export function picture(title, select) {
  const query = new URLSearchParams(location.search);
  // Links from earlier versions have `tenant`.
  /** @type {"app" | "namespace"} */
  let by = ["namespace", "tenant"].includes(query.get("color") ?? "") ? "namespace" : "app";
  const palettes = { app: new Palette(), namespace: new Palette() };
  const root = keep(h("div"));
  const grid = keep(h("div", { role: "group", "aria-label": "Machines", onkeydown: moveFocus }));
  const search = (/** @type {string} */ text) => {
    find.value = text;
    setQuery({ q: text });
    draw();
  };
  const label = "Find a machine, app or namespace";
  const find = keep(h("input", { type: "search", placeholder: label, "aria-label": label, value: query.get("q") }));
  find.oninput = () => search(find.value);
  /** @type {Machine[]} */
  let machines = [];
  /** @type {Map<string, {machine: Machine, look: string, element: HTMLElement}>} */
  let drawn = new Map();

  function draw() {
    /** @type {Map<string, number>} */
    const counts = new Map();
    for (const { tasks } of machines) {
      for (const task of tasks) if (task.state !== "gone") counts.set(task[by], (counts.get(task[by]) ?? 0) + 1);
    }
    const palette = palettes[by];
    palette.assign(counts);
    const density = machines.length <= CARDS_MAX ? "cards" : machines.length <= TILES_MAX ? "tiles" : "cells";
    const text = find.value.trim();
    const isOwner = counts.has(text);
    /** @type {Look} */
    const look = {
      density,
      fullest: machines.reduce((most, { tasks }) => Math.max(most, tasks.length), 1),
      isFound: (machine, task) =>
        isOwner ? task?.[by] === text : machine.name.includes(text) || !!task?.id.includes(text),
      color: (task) => (text && palette.color(task[by]) === OTHER ? "var(--text)" : palette.color(task[by])),
      reference: references(machines),
      select,
    };
    // Only the machines that look different are built again.
    const shared = JSON.stringify([density, density === "cells" && look.fullest, by, text, isOwner, palette.names()]);
    const before = drawn;
    drawn = new Map();
    for (const machine of machines) {
      const old = before.get(machine.id);
      const element = old?.element ?? keep(h("div"));
      const own = shared + look.reference(machine);
      if (old?.machine !== machine || old.look !== own) update(element, drawMachine(machine, look));
      drawn.set(machine.id, { machine, look: own, element });
    }
    const elements = (/** @type {Machine[]} */ some) => some.map(({ id }) => drawn.get(id)?.element);
    const section = (/** @type {[string, Machine[]]} */ [site, members]) =>
      h(
        "section",
        { class: "site", key: site, "data-site": site, style: { "--count": String(members.length) } },
        h("h3", null, site, h("small", null, count(members.length, "machine"))),
        h("div", { class: `picture ${density}` }, elements(members)),
      );
    const sites = bySite(machines);
    const isGrouped = sites.length > 1 && sites.length <= SITES_MAX;
    grid.className = isGrouped ? `sites of-${density}` : `picture ${density}`;
    update(grid, isGrouped ? sites.map(section) : elements(machines));
    if (!grid.querySelector(".pick[tabindex='0']")) grid.querySelector(".pick")?.setAttribute("tabindex", "0");

    const choose = (/** @type {typeof by} */ value) => {
      by = value;
      setQuery({ color: by === "app" ? null : by });
      draw();
    };
    const actions = [
      find,
      segmented(
        "Color by",
        [
          ["app", "By app"],
          ["namespace", "By namespace"],
        ],
        by,
        choose,
      ),
    ];
    const note =
      density === "cells" &&
      h("small", null, `Each square is a machine. A full one runs ${count(look.fullest, "task")}.`);
    update(root, card({ title, actions }, grid, legend(palette, counts, by, text, search), note));
  }

  return (/** @type {Machine[]} */ current) => {
    machines = current;
    draw();
    return root;
  };
}

/**
 * @typedef {object} Look
 * @property {"cards" | "tiles" | "cells"} density
 * @property {number} fullest The largest number of tasks on a machine.
 * @property {(machine: Machine, task?: Task) => boolean} isFound Whether the search matches.
 * @property {(task: Task) => string} color
 * @property {(machine: Machine) => string} reference
 * @property {((machine: Machine) => void) | undefined} select
 */

/** @param {Machine} machine @param {Look} look */
function drawMachine(machine, look) {
  const { density, select } = look;
  const { name, state, tasks } = machine;
  const isFound = look.isFound(machine) || tasks.some((task) => look.isFound(machine, task));
  const way = state === "down" ? undefined : machine.path;
  const summary = `${name}: ${state}, ${count(tasks.length, "task")}${way ? `; ${describePath(way)}` : ""}`;
  const attributes = {
    class: "pick",
    tabindex: -1,
    "aria-label": summary,
    title: density !== "cards" && describe(machine, summary),
  };
  const content = density !== "cells" && name;
  const pick = select
    ? h("button", { ...attributes, "aria-pressed": String(state === "lost"), onclick: () => select(machine) }, content)
    : h("a", { ...attributes, href: href(path`/machines/${look.reference(machine)}`) }, content);
  const box = {
    class: `machine${isFound ? "" : " dim"}`,
    "data-machine": name,
    "data-state": state,
    "data-path": way?.state,
  };
  if (density === "cells") return h("div", { ...box, style: { "--fill": fill(machine, look) } }, pick);

  const isNamed = density === "cards" && tasks.length <= NAMED_MAX;
  const shown = tasks.toSorted((a, b) => byName(a.id, b.id)).slice(0, SQUARES_MAX[density]);
  const mark = (/** @type {Task} */ task) => {
    const classes = `task${SOLID.includes(task.state) ? "" : " hollow"}${look.isFound(machine, task) ? "" : " dim"}`;
    const own = {
      class: classes,
      key: task.id,
      "data-task": task.id,
      "data-state": task.state,
      title: `${task.id}: ${task.state}`,
      style: { "--color": look.color(task) },
    };
    return select
      ? h("span", own, isNamed && task.name)
      : h("a", { ...own, href: taskUrl(task), tabindex: !isNamed && -1 }, isNamed && task.name);
  };
  const isMarked = density === "cards" || state !== "alive";
  return h(
    "div",
    box,
    h("header", null, pick, isMarked && badge(state, state === "added" ? "info" : undefined)),
    way && h("small", { class: "path" }, describePath(way, density === "tiles")),
    h(
      "div",
      { class: isNamed ? "tasks named" : "tasks" },
      shown.map(mark),
      tasks.length > shown.length && h("small", null, `+${number(tasks.length - shown.length)}`),
      density === "cards" &&
        !tasks.length &&
        h("small", null, state === "down" ? "Not reachable from this peer" : "No tasks"),
    ),
    density === "cards" && state !== "down" && allocation(machine),
  );
}

/** @param {Machine} machine */
function allocation({ cpu, memory }) {
  if (!cpu || !memory) return null;
  const [[millis = 0, allMillis = 0], [mib = 0, allMib = 0]] = [cpu, memory];
  return h(
    "footer",
    { title: "Allocated to tasks" },
    meter(millis, allMillis, `${percent(millis / allMillis)} of ${cores(allMillis)}`),
    meter(mib, allMib, `${percent(mib / allMib)} of ${bytes(allMib * 2 ** 20)}`),
  );
}

/** @param {Machine} machine @param {string} summary */
function describe({ tasks, site }, summary) {
  return `${summary}\n${site ? `Site ${site}\n` : ""}${listed([...new Set(tasks.map((task) => task.app))])}`.trim();
}

/** A stack of bands, one for each colour among a machine's tasks. @param {Machine} machine @param {Look} look */
function fill(machine, look) {
  /** @type {Map<string, number>} */
  const bands = new Map();
  for (const task of machine.tasks) {
    const color = look.isFound(machine, task) && task.state !== "gone" ? look.color(task) : "var(--border)";
    bands.set(color, (bands.get(color) ?? 0) + 100 / look.fullest);
  }
  let top = 0;
  const rank = (/** @type {string} */ color) => (color === "var(--border)" ? "z" : color);
  const stops = [...bands]
    .sort(([a], [b]) => (rank(a) < rank(b) ? -1 : 1))
    .map(([color, height]) => `${color} 0 ${Math.round((top += height))}%`);
  return `linear-gradient(to top, ${[...stops, "transparent 0 100%"].join(", ")})`;
}

/**
 * @param {Palette} palette @param {Map<string, number>} counts @param {string} noun @param {string} text
 * @param {(text: string) => void} search
 */
function legend(palette, counts, noun, text, search) {
  const swatch = (/** @type {string} */ color) => h("i", { class: "swatch", style: { color } });
  const names = palette.names().sort(byName);
  const entry = (/** @type {string} */ name) => {
    const attributes = {
      key: name,
      "aria-pressed": String(name === text),
      onclick: () => search(name === text ? "" : name),
    };
    return h("button", attributes, swatch(palette.color(name)), name, h("b", null, number(counts.get(name) ?? 0)));
  };
  const others = counts.size - names.length;
  return h(
    "div",
    { class: "legend" },
    names.map(entry),
    others > 0 && h("span", null, swatch(OTHER), count(others, `other ${noun}`)),
  );
}

/** The picture is one stop of the Tab key, and the arrow keys move between its machines. @param {KeyboardEvent} event */
function moveFocus(event) {
  const picks = [.../** @type {HTMLElement} */ (event.currentTarget).querySelectorAll(".pick")];
  const from = picks.indexOf(/** @type {Element} */ (event.target));
  const top = (/** @type {Element | undefined} */ pick) => pick?.closest(".machine")?.getBoundingClientRect().top;
  const own = [...(picks[from]?.closest(".picture")?.querySelectorAll(".pick") ?? [])];
  const columns = Math.max(
    1,
    own.findIndex((pick) => top(pick) !== top(own[0])),
  );
  const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
  const to = from >= 0 && step && picks[from + step];
  if (!(to instanceof HTMLElement)) return;
  event.preventDefault();
  for (const pick of picks) pick.setAttribute("tabindex", pick === to ? "0" : "-1");
  to.focus();
}
