// Assigns colours to the apps or namespaces with the most tasks. A colour stays with its owner while others come and go.

import { COLORS, seriesColor } from "../core/chart.js";
import { byName } from "../core/format.js";

export const OTHER = "var(--series-other)";

export class Palette {
  /** @type {Map<string, number>} */
  #slots = new Map();

  /** @param {Map<string, number>} counts The number of tasks of each owner. */
  assign(counts) {
    const size = (/** @type {string} */ name) => counts.get(name) ?? 0;
    for (const name of this.#slots.keys()) if (!counts.has(name)) this.#slots.delete(name);
    const waiting = [...counts.keys()].filter((name) => !this.#slots.has(name));
    for (const name of waiting.sort((a, b) => size(b) - size(a) || byName(a, b))) {
      if (this.#slots.size === COLORS) {
        const smallest = this.names().reduce((a, b) => (size(b) < size(a) ? b : a));
        // The margin keeps two similar owners from taking turns.
        if (size(name) < 2 * size(smallest)) break;
        this.#slots.delete(smallest);
      }
      const taken = [...this.#slots.values()];
      this.#slots.set(name, [...Array(COLORS).keys()].find((slot) => !taken.includes(slot)) ?? 0);
    }
  }

  /** The owners that have a colour. */
  names() {
    return [...this.#slots.keys()];
  }

  /** @param {string} name */
  color(name) {
    const slot = this.#slots.get(name);
    return slot === undefined ? OTHER : seriesColor(slot);
  }
}
