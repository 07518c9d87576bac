// Draws the `depends_on` relations of an app. A service is to the right of those that it waits for.

import { path } from "../core/api.js";
import { h, svg } from "../core/dom.js";
import { href } from "../core/router.js";

/** @typedef {import("./overview.js").Service} Service */
/** @typedef {{service?: Service, column: number, row: number, inputs: Place[]}} Place A service, or a passing edge. */

const BOX = { width: 156, height: 50 };
const GAP = { x: 104, y: 18 };
const NAME_CHARACTERS_MAX = 16;
const CONDITIONS = {
  service_started: "started",
  service_healthy: "healthy",
  service_completed_successfully: "completed",
};

/**
 * Assigns columns and rows. An edge that spans columns gets a place in each, so that it crosses no box.
 * @param {Service[]} services
 */
function layOut(services) {
  const byName = new Map(services.map((service) => [service.name, service]));
  /** @type {Map<string, Place>} */
  const places = new Map();
  /** @type {Array<{route: Place[], condition: Api.Condition}>} */
  const edges = [];
  /** @param {Service} service @returns {Place} */
  const place = (service) => {
    const known = places.get(service.name);
    if (known) return known;
    /** @type {Place} */
    const own = { service, column: 0, row: 0, inputs: [] };
    // Concurrent changes may have formed a cycle, which ends here.
    places.set(service.name, own);
    const sources = Object.entries(service.spec.depends_on ?? {}).flatMap(([name, condition]) => {
      const other = byName.get(name);
      return other ? [{ name, from: place(other), condition }] : [];
    });
    own.column = Math.max(0, ...sources.map(({ from }) => from.column + 1));
    for (const { name, from, condition } of sources) {
      const route = [from];
      for (let column = from.column + 1; column < own.column; column++) {
        const passing = places.get(`${name} ${column}`) ?? { column, row: 0, inputs: route.slice(-1) };
        places.set(`${name} ${column}`, passing);
        route.push(passing);
      }
      own.inputs.push(...route.slice(-1));
      edges.push({ route: [...route, own], condition });
    }
    return own;
  };
  services.filter((service) => Object.keys(service.spec.depends_on ?? {}).length).forEach(place);
  const columns = [...Map.groupBy(places.values(), (one) => one.column)].sort(([a], [b]) => a - b);
  const rows = Math.max(0, ...columns.map(([, column]) => column.length));
  const middle = (/** @type {Place} */ { inputs }) => inputs.reduce((sum, { row }) => sum + row / inputs.length, 0);
  for (const [, column] of columns) {
    column.sort((a, b) => middle(a) - middle(b));
    column.forEach((one, index) => (one.row = index + (rows - column.length) / 2));
  }
  return { places: [...places.values()], edges, rows, columns: columns.length };
}

const left = (/** @type {Place} */ place) => 2 + place.column * (BOX.width + GAP.x);
const centre = (/** @type {Place} */ place) => 2 + place.row * (BOX.height + GAP.y) + BOX.height / 2;

/** @param {{route: Place[], condition: Api.Condition}} edge */
function arrow({ route, condition }) {
  const [first, last] = [route[0], route.at(-1)];
  if (!first || !last) return null;
  let line = `M${left(first) + BOX.width} ${centre(first)}`;
  route.slice(1).forEach((to, index) => {
    const bend = left(to) - GAP.x / 2;
    line += `C${bend} ${centre(route[index] ?? first)} ${bend} ${centre(to)} ${left(to) - 8} ${centre(to)}`;
    line += to === last ? "h7m-6-4l6 4-6 4" : `h${BOX.width + 8}`;
  });
  const isBlocking =
    last.service?.state === "pending" && !["running", "completed"].includes(first.service?.state ?? "");
  return svg(
    "g",
    { class: isBlocking ? "edge blocking" : "edge" },
    svg("path", { d: line }),
    svg("title", null, `${last.service?.name} needs ${first.service?.name} ${CONDITIONS[condition]}`),
  );
}

/**
 * Labels each service with the conditions for which others wait. Labels on the edges would meet where those cross.
 * @param {Array<{route: Place[], condition: Api.Condition}>} edges
 */
function labels(edges) {
  const stated = edges.filter(({ condition }) => condition !== "service_started");
  return [...Map.groupBy(stated, ({ route }) => route[0])].map(([place, own]) => {
    const words = [...new Set(own.map(({ condition }) => CONDITIONS[condition]))];
    const text = (/** @type {string} */ word, /** @type {number} */ line) =>
      place && svg("text", { x: left(place) + BOX.width + 36, y: centre(place) - 7 + 22 * line }, word);
    return svg("g", { class: "edge" }, words.map(text));
  });
}

/** Returns nothing if no service depends on another. @param {string} app @param {Service[]} services */
export function dependencyGraph(app, services) {
  const { places, edges, rows, columns } = layOut(services);
  if (!edges.length) return null;
  const box = (/** @type {Place} */ place) => {
    if (!place.service) return null;
    const { name, state, tone, ready, wanted, spec } = place.service;
    const waits = Object.entries(spec.depends_on ?? {}).map(([other, until]) => `${other} ${CONDITIONS[until]}`);
    const target = href(path`/apps/${app}/tasks`, { q: `${app}.${name}.` });
    return svg(
      "a",
      { class: `service ${tone}`, key: name, href: target },
      svg("title", null, `${name}: ${state}${waits.length ? `; needs ${waits.join(", ")}` : ""}`),
      svg(
        "g",
        { transform: `translate(${left(place)} ${centre(place) - BOX.height / 2})` },
        svg("rect", { ...BOX, rx: 9 }),
        svg("circle", { cx: 16, cy: 18, r: 4 }),
        svg(
          "text",
          { x: 28, y: 22 },
          name.length > NAME_CHARACTERS_MAX ? `${name.slice(0, NAME_CHARACTERS_MAX - 1)}…` : name,
        ),
        svg("text", { x: 28, y: 39, class: "status" }, wanted ? `${state} · ${ready}/${wanted}` : state),
      ),
    );
  };
  const size = { width: 4 + columns * (BOX.width + GAP.x) - GAP.x, height: 4 + rows * (BOX.height + GAP.y) - GAP.y };
  return h(
    "div",
    { class: "scroll graph" },
    svg("svg", { ...size, role: "group" }, edges.map(arrow), labels(edges), places.map(box)),
  );
}
