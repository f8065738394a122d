// Calls the console's back end. The token is sent in a header and never as a cookie, so other sites cannot use it.

export const session = { token: sessionStorage.getItem("token") ?? "" };

export function setToken(token) {
  sessionStorage.setItem("token", (session.token = token));
  dispatchEvent(new Event("token"));
}

async function post(method, body, signal, token = session.token) {
  const headers = { "Content-Type": "application/json", Authorization: `Bearer ${token.replace(/[^!-~]/g, "?")}` };
  const response = await fetch(`Console/${method}`, { method: "POST", headers, body: JSON.stringify(body), signal });
  if (response.ok) return response;
  throw new Error((await response.json().catch(() => ({}))).message ?? `HTTP status ${response.status}`);
}

export const request = async (method, body) => (await post(method, body)).json();

/** Return a function that repeats a request, one at a time. Only the latest of the calls that have to wait is sent. */
export function refreshing(method, onReply, onError = () => {}) {
  let next;
  let isBusy;
  return async (body) => {
    next = body;
    while (next && !isBusy) {
      [body, next, isBusy] = [next, null, true];
      await request(method, body)
        .then((reply) => onReply(reply, body), onError)
        .finally(() => (isBusy = false));
    }
  };
}

export async function unlock(token) {
  await post("unlock", {}, undefined, token);
  setToken(token);
}

/** Call a streaming method, and pass each batch of its items to `onItems`. */
export async function stream(method, body, signal, onItems) {
  const reader = (await post(method, body, signal)).body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", part; !(part = await reader.read()).done;) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    const items = lines.filter(Boolean).map((line) => JSON.parse(line));
    const failed = items.find((item) => item.error);
    onItems(items.filter((item) => !item.error).map((item) => item.result));
    if (failed) throw new Error(failed.error.message);
    // A fast stream must not freeze the page.
    if (items.length > 20) await new Promise((resume) => setTimeout(resume, 20));
  }
}

/** Return why the user cannot call methods or edit rules, or "" if they can. */
export function lockReason(state) {
  if (!state.writable)
    return "The console is read-only. To call methods and edit rules, start it with --admin-token-file FILE.";
  return session.token ? "" : "Unlock the console to call methods and edit rules.";
}
