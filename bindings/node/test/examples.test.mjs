// Goal: the examples run and print what they promise.
// Method: in a folder where `fairlock` is this package, against a node of this process.

import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import fs from 'node:fs'
import os from 'node:os'
import path from 'node:path'
import test, { after } from 'node:test'
import { promisify } from 'node:util'
import { node, packageFolder } from './support.mjs'

const run = promisify(execFile)
const server = await node()
const examples = path.join(packageFolder, '../../examples/node')
const folder = fs.mkdtempSync(path.join(os.tmpdir(), 'fairlock-examples-'))
after(() => fs.rmSync(folder, { recursive: true }))
fs.cpSync(examples, folder, { recursive: true, filter: (file) => !file.includes('node_modules') })
fs.mkdirSync(path.join(folder, 'node_modules'))
fs.symlinkSync(packageFolder, path.join(folder, 'node_modules/fairlock'), 'dir')

const expectedDir = path.join(examples, '../expected')
const outputs = Object.fromEntries(fs.readdirSync(expectedDir).map((name) =>
  [name.replace('.txt', '.mjs'), fs.readFileSync(path.join(expectedDir, name), 'utf8')]))

test('every example is run here', () => {
  assert.deepEqual(fs.readdirSync(examples).filter((name) => name.endsWith('.mjs')).sort(), Object.keys(outputs).sort())
})

test('the sample of the README with nodes of its own ends by itself', async () => {
  const readme = fs.readFileSync(path.join(packageFolder, 'README.md'), 'utf8')
  const samples = [...readme.matchAll(/```js\n(.*?)```/gs)].map(([, code]) => code).filter((code) => code.includes('Server.start'))
  assert.equal(samples.length, 1)
  fs.writeFileSync(path.join(folder, 'sample.mjs'), samples[0])
  await run(process.execPath, ['--unhandled-rejections=strict', 'sample.mjs'], { cwd: folder, timeout: 20_000 })
})

for (const [name, expected] of Object.entries(outputs)) {
  test(name, async () => {
    const { stdout, stderr } = await run(process.execPath, ['--unhandled-rejections=strict', name],
      { cwd: folder, env: { ...process.env, FAIRLOCK_SERVERS: server.address }, timeout: 20_000 })
    assert.equal(stdout.replace(/token \d+/g, 'token N'), expected)
    assert.equal(stderr, '')
  })
}
