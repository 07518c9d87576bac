// Tables that sort, filter and page their rows.

import { h, keep, update } from "./dom.js";
import { byName, number } from "./format.js";
import { menu, openMenu } from "./menu.js";
import { setQuery } from "./router.js";
import { empty } from "./states.js";
import { button } from "./widgets.js";

/** @typedef {import("./dom.js").Child} Child */
/**
 * @template Row
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: Row) => Child} cell
 * @property {(row: Row) => string | number} [sort] Makes the column sortable.
 * @property {string} [class] `number` aligns right, and `wide` is hidden on phones. `actions` holds buttons, which
 *   become one menu if a row has several.
 */

const PAGE_ROWS = 100;

/** @template Row @param {Column<Row>} column @param {Row} row */
function cell(column, row) {
  const content = column.cell(row);
  const controls =
    column.class === "actions" ? [content].flat(Infinity).filter((one) => one instanceof HTMLElement) : [];

  // A narrow table has no heading, so each cell names its column.
  return h("td", { class: column.class, "data-label": column.title }, controls.length > 1 ? menu(controls) : content);
}

/**
 * Creates a table once per view. The result takes the current rows and returns the table's element.
 * @template Row
 * @param {object} options
 * @param {Array<Column<Row> | false>} options.columns
 * @param {(row: Row) => string} options.key
 * @param {Child} options.empty Shown when there are no rows.
 * @param {(row: Row) => string} [options.search] Adds a filter for this text. The URL holds it as `q`.
 * @returns {(rows: Row[]) => HTMLElement}
 */
export function table({ columns: all, key, empty: whenEmpty, search }) {
  const columns = all.filter((column) => column !== false);
  const root = keep(h("div", { class: "table" }));
  const placeholder = keep(h("div", null, whenEmpty));
  /** @type {Row[]} */
  let rows = [];
  /** @type {Column<Row> | null} */
  let sorted = null;
  let direction = 1;
  let limit = PAGE_ROWS;
  /** @type {Map<string, number>} The position of each row that is drawn. */
  let positions = new Map();
  const oninput = () => {
    setQuery({ q: filter.value });
    draw();
  };
  const value = new URLSearchParams(location.search).get("q");
  const filter = keep(h("input", { type: "search", placeholder: "Filter", "aria-label": "Filter", value, oninput }));

  /** @param {Column<Row>} column */
  function heading(column) {
    const onclick = () => {
      direction = sorted === column ? -direction : 1;
      sorted = column;
      draw();
    };
    const order = sorted === column && (direction > 0 ? "ascending" : "descending");
    const label = column.sort ? h("button", { type: "button", onclick }, column.title) : column.title;
    return h("th", { scope: "col", class: column.class, "aria-sort": order }, label);
  }

  function selected() {
    const words = filter.value.toLowerCase().split(/\s+/).filter(Boolean);
    const found = rows.filter((row) => !search || words.every((word) => search(row).toLowerCase().includes(word)));
    const sort = sorted?.sort;
    if (!sort) return found;
    return found.sort((first, second) => {
      const [a, b] = [sort(first), sort(second)];
      return direction * (typeof a === "number" && typeof b === "number" ? a - b : byName(String(a), String(b)));
    });
  }

  function draw() {
    if (!rows.length) return update(root, placeholder);
    const found = selected();

    // Moving a row would close its menu, so the order stays while one is open.
    const position = (/** @type {Row} */ row) => positions.get(key(row)) ?? positions.size;
    if (openMenu(root)) found.sort((a, b) => position(a) - position(b));
    const shown = found.slice(0, limit);
    positions = new Map(shown.map((row, index) => [key(row), index]));

    const line = (/** @type {Row} */ row) =>
      h(
        "tr",
        { key: key(row) },
        columns.map((column) => cell(column, row)),
      );
    const more = () => {
      limit += PAGE_ROWS;
      draw();
    };
    update(
      root,
      search &&
        h(
          "div",
          { class: "table-tools" },
          filter,
          h("small", null, `${number(found.length)} of ${number(rows.length)}`),
        ),
      h(
        "div",
        { class: "scroll" },
        h("table", null, h("thead", null, h("tr", null, columns.map(heading))), h("tbody", null, shown.map(line))),
      ),
      !found.length && empty("Nothing matches", "Change or clear the filter."),
      found.length > limit && h("div", { class: "table-more" }, button("Show more", more, { small: true })),
    );
  }

  return (current) => {
    rows = current;
    draw();
    return root;
  };
}
