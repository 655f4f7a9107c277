// The Node driver. See ../test_busy.py for the workloads.

import { Client } from '../../../bindings/node/index.mjs'

const workload = process.argv[2]
const leaseMs = 1000 * Number(process.argv[3])
const client = new Client()

async function spin() {
  const end = performance.now() + leaseMs / 100
  while (performance.now() < end);
}

const pair = (_, key) => client.withLock(String(key), { leaseMs: 3_600_000 }, () => {})

await client.withLock('held', { leaseMs, keepAlive: true }, () =>
  Promise.all(
    workload === 'spin' ? Array.from({ length: 100 }, spin) : Array.from({ length: 30_000 }, pair),
  ),
)
