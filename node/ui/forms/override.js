// Writes the override file in which a form states its change.

/** @typedef {{[key: string]: Value}} Mapping */
/** @typedef {string | number | boolean | typeof RESET | Mapping | Mapping[]} Value */

/** The value that removes a key of an earlier file. */
export const RESET = Symbol("reset");
/** The end of the name of a volume with `per_replica`. */
const PER_REPLICA = "-{{.Task.Slot}}";
/** Words that YAML reads as something else than a string. */
const KEYWORDS = /^(true|false|null|yes|no|on|off|y|n|inf|infinity|nan)$/i;

/** @param {string} text */
function scalar(text) {
  if (/^[a-z_][\w.-]*$/i.test(text) && !KEYWORDS.test(text)) return text;

  // JSON leaves these characters as they are, but YAML forbids them or reads them as line ends.
  const escape = (/** @type {string} */ character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return JSON.stringify(text).replace(/[\u007f-\u00a0\u2028\u2029\ufeff\ufffe\uffff]/g, escape);
}

/** A value on one line. @param {Value} value @returns {string} */
function inline(value) {
  if (value === RESET) return "!reset null";
  // Compose would replace a variable after a single dollar sign.
  if (typeof value === "string") return scalar(value.split("$").join("$$"));
  if (Array.isArray(value)) return `[${value.map(inline).join(", ")}]`;
  if (typeof value !== "object") return String(value);

  const entries = Object.entries(value).map(([key, item]) => `${scalar(key)}: ${inline(item)}`);
  return `{${entries.join(", ")}}`;
}

/** Prints a file from which the peer reads exactly these values. @param {Mapping} mapping @returns {string} */
export function toYaml(mapping, indent = "") {
  const entry = (/** @type {[string, Value]} */ [key, value]) => {
    const start = `${indent}${scalar(key)}:`;
    if (Array.isArray(value)) return `${start}\n${value.map((item) => `${indent}  - ${inline(item)}\n`).join("")}`;
    if (typeof value === "object") return `${start}\n${toYaml(value, `${indent}  `)}`;
    return `${start} ${inline(value)}\n`;
  };
  return Object.entries(mapping).map(entry).join("");
}

/** An override that gives services the same keys. @param {string[]} names @param {Mapping} keys @returns {Mapping} */
export function forServices(names, keys) {
  return { services: Object.fromEntries(names.map((name) => [name, keys])) };
}

/**
 * The override with the names that the user's own file has. A service with dots in its name is stored with hyphens.
 * @param {Mapping} override @param {Api.AppSpec} spec @returns {Mapping}
 */
export function withOwnNames(override, spec) {
  if (!override["services"]) return override;

  const ownName = (/** @type {string} */ name) => {
    const aliases = spec.services?.[name]?.membership?.aliases ?? [];
    return aliases.find((alias) => !alias.network && alias.name.replaceAll(".", "-") === name)?.name ?? name;
  };
  const services = Object.entries(override["services"]).map(([name, keys]) => [ownName(name), keys]);
  return { ...override, services: Object.fromEntries(services) };
}

/**
 * A named volume as an app declares it.
 * @typedef {object} Volume
 * @property {string} name Its name in the namespace, which may be a template.
 * @property {string} key Its key in an override.
 * @property {Mapping} identity The keys that an override needs to refer to it.
 * @property {Api.VolumeOptions} options
 * @property {boolean} isInUse Whether a service that mounts it has replicas.
 */

/** The named volumes of an app. @param {Api.App} deployed @returns {Volume[]} */
export function volumesOf({ app, spec }) {
  /** @type {Map<string, Volume>} */
  const all = new Map();
  for (const service of Object.values(spec.services ?? {})) {
    for (const { name: named, path } of service.container?.mounts?.volumes ?? []) {
      if (!named) continue;
      const declared = "own" in named ? ownVolume(app, named.own) : sharedVolume(named.shared);
      const options = service.metadata?.options?.volumes?.[path] ?? {};
      const volume = all.get(declared.name) ?? { ...declared, options, isInUse: false };
      volume.isInUse ||= Boolean(service.replicas);
      all.set(volume.name, volume);
    }
  }
  return [...all.values()];
}

/** @param {string} app @param {string} name */
function ownVolume(app, name) {
  return { name: `${app}/${name}`, key: name.replace(PER_REPLICA, ""), identity: {} };
}

/** The app does not store the key of such a volume, and any entry with its name applies. @param {Api.NamedShared} shared */
function sharedVolume({ name, external }) {
  return { name, key: `named-${name.replace(/[^\w.-]+/g, "-")}`, identity: { name, ...(external && { external }) } };
}

/** An override that sets options of volumes. @param {Volume[]} volumes @param {(volume: Volume) => Mapping} options */
export function forVolumes(volumes, options) {
  const entries = volumes.map((volume) => [volume.key, { ...volume.identity, "x-rialto": options(volume) }]);
  return /** @type {Mapping} */ ({ volumes: Object.fromEntries(entries) });
}

/** Whether a stored volume is this one, or one that its template stands for. @param {Volume} volume @param {Api.VolumeRow} row */
export function isInstance({ name }, row) {
  if (row.state === "given up" || row.state === "gone" || !row.services.length) return false;
  const literals = name.split(/{{.*?}}/).map((part) => part.replace(/[^\w]/g, "\\$&"));
  return new RegExp(`^${literals.join(".+")}$`).test(row.name);
}
