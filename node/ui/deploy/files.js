// Reads the files that a user picks or drops.

import { bytes } from "../core/format.js";
import { toBase64 } from "../workloads/bytes.js";

/** @typedef {{path: string, text?: string, base64?: string, executable?: boolean}} UploadedFile */
/** @typedef {Array<[path: string, file: File]>} Picked */

// The limits of the peer.
const BYTES_MAX = 8 << 20;
const FILES_MAX = 2000;
/** A larger file cannot be a Compose file, and is not opened in the editor. */
const TEXT_BYTES_MAX = 256 << 10;
/** Directories that are left out of an uploaded directory. */
const SKIPPED = [".git", "node_modules"];

function tooLarge() {
  const limits = `${FILES_MAX} files and ${bytes(BYTES_MAX)}`;
  return new Error(`An upload may have ${limits}. Pick only the files that the app uses, or run \`rialto deploy\`.`);
}

/** @param {FileList} list @returns {Picked} */
export function picked(list) {
  /** @type {Picked} */
  const all = [...list].map((file) => [file.webkitRelativePath || file.name, file]);
  return all.filter(([path]) => !path.split("/").some((part) => SKIPPED.includes(part)));
}

/** Lists the dropped files, and those in dropped directories. @param {DataTransfer} transfer */
export async function dropped(transfer) {
  const queue = [...transfer.items].flatMap((item) => item.webkitGetAsEntry() ?? []);
  if (!queue.length) return picked(transfer.files);
  /** @type {Picked} */
  const found = [];
  for (const entry of queue) {
    if (found.length > FILES_MAX || queue.length > 10 * FILES_MAX) throw tooLarge();
    if (entry.isFile) {
      const source = /** @type {FileSystemFileEntry} */ (entry);
      found.push([entry.fullPath.slice(1), await new Promise((resolve, reject) => source.file(resolve, reject))]);
    } else if (!SKIPPED.includes(entry.name)) {
      const reader = /** @type {FileSystemDirectoryEntry} */ (entry).createReader();
      /** @type {() => Promise<FileSystemEntry[]>} */
      const next = () => new Promise((resolve, reject) => reader.readEntries(resolve, reject));
      for (let batch = await next(); batch.length; batch = await next()) queue.push(...batch);
    }
  }
  return found;
}

/**
 * Reads the files. If they are one directory with a YAML file, that is the project, and paths are relative to it.
 * @param {Picked} list
 * @returns {Promise<{directory?: string, files: UploadedFile[]}>}
 */
export async function read(list) {
  if (list.length > FILES_MAX || list.reduce((sum, [, file]) => sum + file.size, 0) > BYTES_MAX) throw tooLarge();
  const top = list[0]?.[0].split("/")[0] ?? "";
  const isProject =
    list.every(([path]) => path.startsWith(`${top}/`)) && list.some(([path]) => /compose[^/]*\.ya?ml$/.test(path));
  const one = async (/** @type {Picked[0]} */ [whole, file]) => {
    const content = new Uint8Array(await file.arrayBuffer());
    const path = isProject ? whole.slice(top.length + 1) : whole;
    // A browser does not reveal permissions, so scripts and programs are recognized by their first bytes.
    const start = String.fromCharCode(...content.subarray(0, 4));
    const executable = start.startsWith("#!") || start === "\x7fELF";
    const text = asText(path, content);
    return text === null ? { path, executable, base64: toBase64(content) } : { path, executable, text };
  };
  return { directory: isProject ? top : undefined, files: await Promise.all(list.map(one)) };
}

/** @param {string} path @param {Uint8Array} content */
function asText(path, content) {
  if (content.length > TEXT_BYTES_MAX) return null;
  // Windows PowerShell writes UTF-16, which Compose accepts for YAML.
  if (/\.ya?ml$/.test(path) && content[0] === 0xff && content[1] === 0xfe) {
    return new TextDecoder("utf-16le").decode(content);
  }
  try {
    return content.includes(0) ? null : new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(content);
  } catch {
    return null;
  }
}
