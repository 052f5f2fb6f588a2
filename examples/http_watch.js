// Print the keys with a prefix and then each change, with plain fetch. If a gateway fails, the watch resumes at the
// next one and misses nothing. See docs/using/http.md.
//
//     node http_watch.js PREFIX http://HOST:PORT...
//
// RAFTKV_USER and RAFTKV_PASSWORD log in.

const { setTimeout: sleep } = require("node:timers/promises");

const SILENCE_MS = 30_000;
const { RAFTKV_USER: user, RAFTKV_PASSWORD: secret } = process.env;
const login = user ? { Authorization: `Basic ${btoa(`${user}:${secret}`)}` } : {};

class Refused extends Error {}

// Yield the ID and the data of each complete event.
async function* events(url, lastId) {
  const silence = new AbortController();
  const timer = setTimeout(() => silence.abort(), SILENCE_MS);
  try {
    const response = await fetch(url, { headers: { ...login, "Last-Event-ID": lastId }, signal: silence.signal });
    if (!response.ok) throw new (response.status < 500 ? Refused : Error)(await response.text());
    let rest = "";
    for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
      timer.refresh();
      const blocks = (rest + text).split("\n\n");
      rest = blocks.pop();
      for (const block of blocks) {
        const field = (name) => block.split("\n").find((line) => line.startsWith(name))?.slice(name.length);
        yield [field("id: "), JSON.parse(field("data: "))];
      }
    }
  } finally {
    clearTimeout(timer);
  }
}

async function main([prefix, ...gateways]) {
  if (!gateways.length) throw new Error("usage: http_watch.js PREFIX URL...");
  let lastId = "";
  for (let attempt = 0; ; attempt++) {
    const gateway = gateways[attempt % gateways.length];
    try {
      for await (const [id, data] of events(`${gateway}/v1/watch?initial&prefix=${encodeURIComponent(prefix)}`, lastId)) {
        if (data.problem) throw new Error(data.problem.detail);
        if (data.event === "reset" || data.event === "synced") console.log(data.event);
        for (const { event, key, value } of data.changes ?? []) console.log(event, JSON.stringify({ key, value }));
        lastId = id; // only after the event has been handled
      }
    } catch (error) {
      if (error instanceof Refused) throw error;
      console.error(`${gateway}: ${error.message}; resuming`);
    }
    await sleep(200);
  }
}

main(process.argv.slice(2)).catch((error) => {
  console.error(error.message);
  process.exitCode = 2;
});
