// Writes the journal of one made-up build, with the id `large`, into a folder that serves as a bucket.
//
//   generate.mjs FOLDER ACTIONS
//
// All actions execute, on 8 workers of 16 slots. The build has four stages, each of which waits for
// the one before. docs/internals/formats.md describes the journal.

import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { mkdirSync } from "node:fs";

const SEGMENT_ROWS = 5000;
const ACTIONS_TABLE = 1 << 3;
// Mnemonic, output suffix, the share of actions up to the stage's end, and the typical run time.
const STAGES = [["GenProto", "pb.cc", 0.1, 2e5], ["CppCompile", "o", 0.85, 4e5], ["CppLink", "so", 0.93, 6e5], ["TestRunner", "log", 1, 12e5]];

const [folder, count] = process.argv.slice(2);
// The build ends a few minutes ago, so that its pages no longer refresh.
const start = (Date.now() - 5 * count - 180e3) * 1000;
const slots = Array(128).fill(start);

function action(number, [mnemonic, suffix, , typical]) {
  const hash = createHash("sha256").update(`${number}`).digest();
  const slot = slots.indexOf(Math.min(...slots));
  const exec_us = Math.round((typical / 2) * (65536 / (hash.readUInt16BE(0) + 200)) ** 0.6);
  const [queue_us, fetch_us, upload_us] = [hash[2] * 400, hash[3] * 60, hash[4] * 30];
  const exec_started = slots[slot] + fetch_us;
  const library = `services/area${hash[5] % 40}/module${number >> 3}`;
  slots[slot] = exec_started + exec_us;
  return {
    ts: slots[slot] + upload_us, invocation: "large", tool: "generated", target: `//${library}:lib`, mnemonic,
    output: `out/${library}/part${number}.${suffix}`, shape: number + 1,
    digest_function: "sha256", action: `${hash.toString("hex")}/142`, outcome: "executed",
    miss_reason: number % 10 ? "input" : "new", exit_code: 0, worker: `worker-${1 + (slot >> 4)}`,
    queue_us, fetch_us, exec_us, upload_us, exec_started, total_us: queue_us + fetch_us + exec_us + upload_us,
  };
}

const days = {};
let number = 0;
for (const stage of STAGES) {
  slots.fill(Math.max(...slots));
  while (number < count * stage[2]) {
    const row = action(number++, stage);
    (days[new Date(row.ts / 1000).toISOString().slice(0, 10)] ??= []).push(`${JSON.stringify({ actions: row })}\n`);
  }
}

const journal = `${folder}/insight/v1/journal`;
mkdirSync(journal, { recursive: true });
let segment = 0;
for (const [day, lines] of Object.entries(days)) {
  while (lines.length > 0) {
    const name = [Date.now() * 1000, "1".padStart(16, "0"), segment++, day, ACTIONS_TABLE, 1].join("_");
    execFileSync("zstd", ["-q1", "-o", `${journal}/${name}.jsonl.zst`], { input: lines.splice(0, SEGMENT_ROWS).join("") });
  }
}
