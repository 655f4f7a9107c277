// The Node driver. See ../test_busy.py for the workloads.

import { Client } from '../../../bindings/node/index.js'

const TASKS = 100
const PAIRS = 30_000
const HOUR_MS = 3_600_000

const workload = process.argv[2]
const leaseMs = 1000 * Number(process.argv[3])
const client = new Client()

// The tasks run one after another, so together they compute for the length of the lease.
async function spin() {
  const end = performance.now() + leaseMs / TASKS
  while (performance.now() < end);
}

const pair = (_, key) => client.withLock(String(key), { leaseMs: HOUR_MS }, () => {})

function startTasks() {
  if (workload === 'spin') return Array.from({ length: TASKS }, spin)
  return Array.from({ length: PAIRS }, pair)
}

await client.withLock('held', { leaseMs, keepAlive: true }, () => Promise.all(startTasks()))
