'use strict'

// Usage: node scripts/platform-package.js DIR
//
// Packages the built addon as DIR/@fairlock/<target>. A release publishes one such package per
// platform and lists them as optional dependencies of `fairlock`.

const fs = require('node:fs')
const path = require('node:path')

const packageDir = path.join(__dirname, '..')
const { version, license, engines } = require('../package.json')
const addon = fs.readdirSync(packageDir).find((name) => /^fairlock\..*\.node$/.test(name))
const target = addon.slice('fairlock.'.length, -'.node'.length)
const [os, cpu, libc] = target.split('-')

const outputDir = path.join(process.argv[2], '@fairlock', target)
fs.mkdirSync(outputDir, { recursive: true })
fs.copyFileSync(path.join(packageDir, addon), path.join(outputDir, addon))
fs.writeFileSync(
  path.join(outputDir, 'package.json'),
  `${JSON.stringify(
    {
      name: `@fairlock/${target}`,
      version,
      description: `Native fairlock addon for ${target}`,
      license,
      engines,
      os: [os],
      cpu: [cpu],
      ...(libc && { libc: [{ gnu: 'glibc' }[libc] ?? libc] }),
      main: addon,
      files: [addon],
    },
    undefined,
    2,
  )}\n`,
)
