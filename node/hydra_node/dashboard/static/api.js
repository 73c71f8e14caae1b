// Requests to the dashboard's server, which answers only those that show its key.

const KEY_NAME = "key";
let keyOfLink;

/** Move the dashboard's secret key from the link in the address bar into memory, and go to the overview. */
export function takeKey() {
  const key = /^#key=([\w-]+)$/.exec(location.hash)?.[1];
  if (!key) return;
  keyOfLink = key;
  history.replaceState(null, "", "#overview");
}

/** The server cannot be reached, or no longer knows this page's key. Only a new link helps. */
export class DisconnectedError extends Error {}

/** Send a request with the secret key, and return its JSON. */
export const request = async (path, options = {}) => (await fetchWithKey(path, options)).json();

/**
 * Send a request with the secret key, and return its response. Any error other than an abort has a message for the user.
 */
export async function fetchWithKey(path, options = {}) {
  const headers = { Authorization: `Bearer ${keyOfLink ?? localStorage.getItem(KEY_NAME) ?? ""}` };
  const response = await fetch(path, { headers, ...options }).catch((error) => {
    throw options.signal?.aborted ? error : new DisconnectedError("Hydra does not answer.");
  });
  if (response.status === 401) throw new DisconnectedError(await response.text());
  // Not earlier: any site can open this page with a false key, which must not replace the true one in other tabs.
  if (keyOfLink) localStorage.setItem(KEY_NAME, keyOfLink);
  keyOfLink = undefined;
  if (!response.ok) throw new Error(await response.text());
  return response;
}

/** Ask the page to fetch its data at once, since something has just changed. */
export const refresh = () => dispatchEvent(new Event("refresh"));

/** Send a request that changes something, and return the answer. */
export async function send(path, body, method = "POST") {
  try {
    return await request(path, { method, body });
  } finally {
    refresh();
  }
}

/** Run one of the server's quick commands, as dashboard/commands.py lists them. */
export const command = (kind, fields = {}) => send("/commands", JSON.stringify({ kind, ...fields }));

/**
 * Start one of the server's slow actions, as dashboard/actions.py lists them.
 *
 * @param {Record<string, any>} action Its fields, with its name under the key `action`.
 * @param {[string, File][]} files Each file with the name of its form field.
 */
export function startTask(action, files = []) {
  const form = new FormData();
  form.append("action", JSON.stringify(action));
  for (const [field, file] of files) form.append(field, file, file.webkitRelativePath || file.name);
  return send("/tasks", form);
}

/** Stop a task, and cancel the job or collection that it has opened meanwhile, if any. */
export const cancelTask = (name) => send(`/tasks/${name}/cancel`);

/** Stop a task if it runs, and delete it. */
export const deleteTask = (name) => send(`/tasks/${name}`, undefined, "DELETE");
