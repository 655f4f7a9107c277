// Deno implements Node-API without libuv, so this catches dependencies on Node's internals.

import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import path from 'node:path'
import test from 'node:test'
import { promisify } from 'node:util'
import { packageDir, startServer } from './helpers.mjs'

test('runs on Deno', async () => {
  const server = await startServer()
  const deno = path.join(packageDir, 'tools/node_modules/.bin/deno')
  const args = ['run', '--allow-all', '--no-lock', 'test/fixtures/smoke.mjs']
  const env = { ...process.env, FAIRLOCK_SERVERS: server.address, DENO_NO_UPDATE_CHECK: '1' }
  const { stdout } = await promisify(execFile)(deno, args, {
    cwd: packageDir,
    env,
    timeout: 30_000,
  })
  assert.equal(stdout, 'ok\n')
})
