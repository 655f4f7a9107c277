// Checks the declarations against a program that uses them, and against the package's JavaScript.
// The admin page is checked here too, because it needs the same compiler.

import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import fs from 'node:fs'
import { createRequire } from 'node:module'
import os from 'node:os'
import path from 'node:path'
import test from 'node:test'
import { promisify } from 'node:util'
import * as fairlock from '../index.js'
import { packageDir } from './helpers.mjs'

const run = promisify(execFile)
const tools = path.join(packageDir, 'tools')

async function assertCompiles(args, cwd) {
  const tsc = path.join(tools, 'node_modules/typescript/bin/tsc')
  // An error carries `stdout` too, with the diagnostics of tsc. Only an error has a `code`.
  const { stdout, code } = await run(process.execPath, [tsc, ...args], { cwd }).catch(
    (error) => error,
  )
  assert.equal(stdout, '')
  assert.equal(code, undefined)
}

test('the fixture passes tsc --strict', async (t) => {
  // Create a project that has the package and the types that it refers to.
  const dir = fs.mkdtempSync(path.join(os.tmpdir(), 'fairlock-types-'))
  t.after(() => fs.rmSync(dir, { recursive: true }))
  fs.mkdirSync(path.join(dir, 'node_modules'))
  fs.symlinkSync(packageDir, path.join(dir, 'node_modules/fairlock'), 'dir')
  for (const name of ['@opentelemetry', '@types', 'undici-types', 'pg-protocol', 'pg-types']) {
    fs.symlinkSync(
      path.join(tools, 'node_modules', name),
      path.join(dir, 'node_modules', name),
      'dir',
    )
  }

  // The extension selects the module system.
  const program = fs.readFileSync(path.join(packageDir, 'test/fixtures/types.ts'), 'utf8')
  fs.writeFileSync(path.join(dir, 'module.mts'), program)
  fs.writeFileSync(path.join(dir, 'common.cts'), program)

  const options = [
    '--strict',
    '--exactOptionalPropertyTypes',
    '--noEmit',
    '--target',
    'es2026',
    '--types',
    'node',
    '--module',
    'nodenext',
    '--preserveSymlinks',
    '--skipLibCheck',
    'false',
  ]
  await assertCompiles([...options, 'module.mts', 'common.cts'], dir)
})

test('the JavaScript implements the declarations', async () => {
  await assertCompiles(['--project', 'tools'], packageDir)
})

test("the modules of the server's admin page pass tsc", async () => {
  await assertCompiles(['--project', '../../server/src/admin/page'], packageDir)
})

// The compiler cannot check this, because it resolves index.js to index.d.ts.
test('require and import provide exactly the declared classes', () => {
  const common = createRequire(import.meta.url)('..')
  const types = fs.readFileSync(path.join(packageDir, 'index.d.ts'), 'utf8')
  const classes = [...types.matchAll(/^export class (\w+)/gm)].map((match) => match[1]).sort()

  assert.deepEqual(Object.keys(common).sort(), classes)
  assert.equal(fairlock.default, common)
  for (const name of classes) {
    assert.equal(common[name].name, name)
    assert.equal(fairlock[name], common[name], `${name} is a named export`)
  }
})
