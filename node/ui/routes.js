// The views, in the order of the navigation. A view's module loads when it is first opened.

/** @type {import("./core/router.js").Route[]} */
export const routes = [
  {
    path: "/",
    title: "Cluster",
    icon: "cluster",
    key: "c",
    load: async () => (await import("./views/cluster.js")).cluster,
  },
  {
    path: "/machines",
    title: "Machines",
    icon: "machine",
    key: "m",
    load: async () => (await import("./views/machines.js")).machines,
  },
  { path: "/machines/:machine", title: "Machine", load: async () => (await import("./views/machine.js")).machine },
  {
    path: "/what-if",
    title: "What if",
    icon: "whatif",
    key: "w",
    role: "cluster",
    load: async () => (await import("./views/what-if.js")).whatIf,
  },
];
