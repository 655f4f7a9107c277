// Checks the declarations with the TypeScript compiler and against the runtime exports.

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

  // An error carries `stdout` too, with the diagnostics of tsc. Only an error has a `code`.
  const { stdout, code } = await run(
    process.execPath,
    [path.join(tools, 'node_modules/typescript/bin/tsc'), ...options, 'module.mts', 'common.cts'],
    { cwd: dir },
  ).catch((error) => error)
  assert.equal(stdout, '')
  assert.equal(code, undefined)
})

test('types, ESM and CommonJS export the same names', () => {
  const common = createRequire(import.meta.url)('..')
  const types = fs.readFileSync(path.join(packageDir, 'index.d.ts'), 'utf8')
  const classes = [...types.matchAll(/^export class (\w+)/gm)].map((match) => match[1]).sort()

  assert.deepEqual(Object.keys(common).sort(), classes)
  assert.equal(fairlock.default, common)
  for (const name of classes) {
    assert.equal(fairlock[name], common[name], 'ESM and CommonJS share each class')
  }
})

test('the declared instance members match those of the main classes', () => {
  const types = fs.readFileSync(path.join(packageDir, 'index.d.ts'), 'utf8')
  for (const name of ['Client', 'Lock', 'Election', 'Server']) {
    const body = new RegExp(`^export class ${name}\\b[^]*?^}`, 'm').exec(types)[0]

    // Take the first word of each member. A static member or a constructor yields only a keyword.
    const declared = new Set(
      [...body.matchAll(/^ {2}(?:readonly )?(\w+)[ :<(]/gm)].map((match) => match[1]),
    )
    for (const word of ['static', 'private', 'constructor']) declared.delete(word)

    const actual = Object.getOwnPropertyNames(fairlock[name].prototype).filter(
      (member) => member !== 'constructor',
    )
    assert.deepEqual([...declared].sort(), actual.sort(), name)
  }
})
