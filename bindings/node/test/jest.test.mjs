// Jest loads the package in another context, whose `Error` and `Uint8Array` are not Node's own.

import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import path from 'node:path'
import test from 'node:test'
import { promisify } from 'node:util'
import { packageDir } from './helpers.mjs'

test('runs under Jest', async () => {
  const jest = path.join(packageDir, 'tools/node_modules/jest/bin/jest.js')
  const config = { testRegex: 'jest.cjs$', testTimeout: 60_000, transform: {}, watchman: false }
  const args = [jest, '--runInBand', '--config', JSON.stringify(config)]
  const cwd = path.join(packageDir, 'test/fixtures')
  const { stderr } = await promisify(execFile)(process.execPath, args, { cwd, timeout: 120_000 })
  assert.match(stderr, /\[FAIRLOCK_\w+\] FairlockWarning: /)
})
