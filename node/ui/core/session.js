// The signed-in user: the token, the role and the selected namespace.
//
// The token is in web storage, which is private to this origin. A cookie would also reach the machine's other ports.

const TOKEN = "rialto.token";
const RANK = { viewer: 0, deployer: 1, admin: 2 };

export const session = {
  /** @type {Api.WhoAmI | null} */
  user: null,
  /** @type {string[]} The namespaces that the user may select. */
  namespaces: [],
  /** The namespace of every request. The router sets it from the URL. */
  namespace: "default",
};

export function token() {
  return sessionStorage.getItem(TOKEN) ?? localStorage.getItem(TOKEN);
}

/** @param {string} value @param {boolean} remember Whether other tabs and later visits use it too. */
export function storeToken(value, remember) {
  forgetToken();
  (remember ? localStorage : sessionStorage).setItem(TOKEN, value);
}

export function forgetToken() {
  sessionStorage.removeItem(TOKEN);
  localStorage.removeItem(TOKEN);
  session.user = null;
}

/**
 * Whether the user has at least this role. It only selects the controls to show; the peer checks every request.
 * @param {Api.Role | "cluster"} role
 */
export function can(role) {
  const { user } = session;
  if (!user) return false;
  return user.cluster_admin || (role !== "cluster" && RANK[user.role] >= RANK[role]);
}

/** The namespace of a URL that names none. */
export function homeNamespace() {
  return session.namespaces.includes("default") ? "default" : (session.namespaces[0] ?? "default");
}
