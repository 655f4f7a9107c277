// Runs examples/node against this package, and checks the README's snippets and advice.

import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import fs from 'node:fs'
import os from 'node:os'
import path from 'node:path'
import test, { after } from 'node:test'
import { promisify } from 'node:util'
import { newClient, packageDir, runScript, startServer } from './helpers.mjs'

const run = promisify(execFile)
const server = await startServer()
const examples = path.join(packageDir, '../../examples/node')

// Copy the examples to a project in which `fairlock` resolves to this package.
const dir = fs.mkdtempSync(path.join(os.tmpdir(), 'fairlock-examples-'))
after(() => fs.rmSync(dir, { recursive: true }))
fs.cpSync(examples, dir, { recursive: true, filter: (file) => !file.includes('node_modules') })
fs.mkdirSync(path.join(dir, 'node_modules'))
fs.symlinkSync(packageDir, path.join(dir, 'node_modules/fairlock'), 'dir')

// The expected output of each example, by file name.
const expectedDir = path.join(examples, '../expected')
const outputs = {}
for (const name of fs.readdirSync(expectedDir)) {
  outputs[name.replace('.txt', '.mjs')] = fs.readFileSync(path.join(expectedDir, name), 'utf8')
}

/** This only ends a program that hangs, so it is generous. */
const PROGRAM_TIMEOUT_MS = 120_000

/** Runs a file of the project against the server. Rejects unless it exits with status 0. */
function runProgram(name) {
  return run(process.execPath, ['--unhandled-rejections=strict', name], {
    cwd: dir,
    env: { ...process.env, FAIRLOCK_SERVERS: server.address },
    timeout: PROGRAM_TIMEOUT_MS,
  })
}

test('every example has expected output', () => {
  const names = fs.readdirSync(examples).filter((name) => name.endsWith('.mjs'))
  // `tests/run recipes` runs the election, which does not end by itself.
  const expected = [...Object.keys(outputs), 'leader_election.mjs']
  assert.deepEqual(names.sort(), expected.sort())
})

test('README snippets run and exit', async () => {
  const readme = fs.readFileSync(path.join(packageDir, 'README.md'), 'utf8')
  // The lookbehind skips the named examples, which tests/docs/test_guides.py runs.
  const blocks = readme.matchAll(/(?<!test: example \w+ -->\n)```js\n(.*?)```/gs)
  const samples = [...blocks].map(([, code]) => code)
  assert.ok(samples.length > 0)

  for (const sample of samples) {
    fs.writeFileSync(path.join(dir, 'sample.mjs'), sample)
    await runProgram('sample.mjs')
  }
})

// This is why the README advises loading `.env` before the imports that create a client.
test('a client uses only the variables that were set before it was created', async (t) => {
  const lock = await newClient(t, server).acquire('shop:job')
  const file = path.join(dir, '.env')
  fs.writeFileSync(file, 'FAIRLOCK_NAMESPACE=shop:')
  const source = `
    import { Client } from 'fairlock'
    const client = new Client()
    process.env.FAIRLOCK_NAMESPACE = 'shop:'
    console.log(await client.locked('job') ? 'held' : 'free')`

  // Only a client with the namespace sees that `job` is held. The script sets it too late, whereas
  // `--env-file` sets it before the script starts.
  const env = { FAIRLOCK_SERVERS: server.address }
  const late = await runScript(source, { env })
  assert.equal(late.output, 'free\n')

  const early = await runScript(source, { env, args: [`--env-file=${file}`] })
  assert.equal(early.output, 'held\n')

  await lock.release()
})

test("the README's line for hot reloading lets the new code lead", async () => {
  const readme = fs.readFileSync(path.join(packageDir, 'README.md'), 'utf8')
  const [, line] = readme.match(/`(globalThis\.locks.*?)`/)

  // Each iteration stands for one load of a module. The second campaign waits until the old leader
  // resigns, which it does only if the line closes its client.
  const source = `
    import { Client } from 'fairlock'
    for (const version of ['old', 'new']) {
      ${line}
      const leadership = await globalThis.locks.election('reloaded').campaign(version)
      console.log(version)
      leadership.waitLost().then(() => leadership.resign())
    }
    await globalThis.locks.close()`
  const { output, errors } = await runScript(source, { env: { FAIRLOCK_SERVERS: server.address } })
  assert.equal(output, 'old\nnew\n', errors)
})

for (const [name, expected] of Object.entries(outputs)) {
  test(name, async () => {
    const { stdout, stderr } = await runProgram(name)
    assert.equal(stdout.replace(/token \d+/g, 'token N'), expected)
    // Only the example that loses a lock on purpose may print a warning.
    assert.match(stderr, name === 'protected_resource.mjs' ? /FairlockWarning: lock lost/ : /^$/)
  })
}
