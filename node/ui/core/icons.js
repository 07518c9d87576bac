// Line icons on a grid of 16 units.

import { svg } from "./dom.js";

const RING = "M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5";

/** @type {Record<string, string>} */
const PATHS = {
  logo: "M1.5 13V6.5L8 3l6.5 3.5V13H12a4 4.4 0 0 0-8 0z",
  cluster: "M2 2h5v5H2zM9 2h5v5H9zM2 9h5v5H2zM9 9h5v5H9z",
  machine: "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.75h.5M4.5 11.25h.5",
  whatif: "M1.5 8H6l3.5-4H14M6 8l3.5 4H14M12 2l2 2-2 2M12 10l2 2-2 2",
  app: "M8 1.75l5.5 3v6.5l-5.5 3-5.5-3v-6.5zM2.5 4.75l5.5 3 5.5-3M8 7.75v6.5",
  framework: "M6 2h4v3.5H6zM1.5 10.5h4V14h-4zM10.5 10.5h4V14h-4zM8 5.5V8M3.5 10.5V8h9v2.5",
  task: "M6 4h8M6 8h8M6 12h8M2.5 4H3M2.5 8H3M2.5 12H3",
  route: `${RING}c-3.5 3-3.5 9.5 0 12.5c3.5-3 3.5-9.5 0-12.5M1.75 8h12.5`,
  sizing: "M2 2h12v12H2zM2 9h5v5M12 4L8.5 7.5M8.5 5v2.5H11",
  namespace:
    "M6 2.5a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5M1.5 13.5a4.5 4 0 0 1 9 0M11 2.8a2.5 2.5 0 0 1 0 4.4M12.5 10a4 4 0 0 1 2 3.5",
  volume: "M2.5 4c0-2.7 11-2.7 11 0s-11 2.7-11 0v8c0 2.7 11 2.7 11 0V4M2.5 8c0 2.7 11 2.7 11 0",
  image: "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3",
  secret: "M5 8a3 3 0 1 0 0 6 3 3 0 0 0 0-6M7.2 8.8L13.5 2.5M11 5l2 2",
  lock: "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2",
  token: "M1.5 3.5h13v9h-13zM4 6.5h2.5v3H4zM9 6.75h3M9 9.25h2",
  upload: "M8 10.5V2M4.5 5.5L8 2l3.5 3.5M2.5 10.5v3h11v-3",
  branch: "M4.5 2v12M4.5 11c0-3 7-1.5 7-5.5M11.5 2a1.75 1.75 0 1 0 0 3.5 1.75 1.75 0 0 0 0-3.5",
  terminal: "M3 4l4 4-4 4M8.5 12.5H13",
  restart: "M13.5 8a5.5 5.5 0 1 1-1.8-4.1L13.5 5.5M13.5 2v3.5H10",
  stop: "M3.5 3.5h9v9h-9z",
  start: "M4.5 2.75v10.5L13 8z",
  trash: "M2.5 4h11M6 4V2h4v2M4 4l.5 10h7L12 4",
  copy: "M5.5 5.5H14V14H5.5zM10.5 3V2H2v8.5h1",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M10.5 10.5L14 14",
  plus: "M8 3v10M3 8h10",
  close: "M4 4l8 8M12 4l-8 8",
  check: "M3 8.5l3.5 3.5L13 4.5",
  alert: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1",
  info: `${RING}M8 7.5V11M8 5v.1`,
  theme: `${RING}v12.5M8 5l4-1.5M8 8.5l5.8-2.2M8 12l6-2.3`,
  more: "M3 7.4a.6.6 0 1 0 0 1.2.6.6 0 0 0 0-1.2M8 7.4a.6.6 0 1 0 0 1.2.6.6 0 0 0 0-1.2M13 7.4a.6.6 0 1 0 0 1.2.6.6 0 0 0 0-1.2",
  menu: "M2 4h12M2 8h12M2 12h12",
  signin: "M9.5 2.5h4v11h-4M2 8h7.5M6.5 5l3 3-3 3",
  signout: "M6.5 2.5h-4v11h4M6.5 8H14M11 5l3 3-3 3",
};

/** @param {string} name */
export function icon(name) {
  return svg("svg", { class: "icon", viewBox: "0 0 16 16", "aria-hidden": "true" }, svg("path", { d: PATHS[name] }));
}
