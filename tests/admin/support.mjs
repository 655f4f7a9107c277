// A server process and a raw protocol client.
import { execFile, spawn } from 'node:child_process'
import net from 'node:net'
import { createInterface } from 'node:readline'
import { text } from 'node:stream/consumers'

// A lease that outlasts every test, in seconds.
export const LEASE = 600

export class Server {
  // The secret with which `command` logs in, if any.
  secret = undefined

  // Starts `fairlock serve`, without a data directory unless the options name one. A `wrapper`
  // is a command that executes its further arguments.
  static async start(options, environment = {}, wrapper = []) {
    const storage = options.includes('--data-dir') ? [] : ['--ephemeral']
    const server = new Server()
    server.options = options
    const [program, ...argv] = [
      ...wrapper,
      process.env.FAIRLOCK_BIN,
      'serve',
      ...storage,
      ...options,
    ]
    server.process = spawn(program, argv, {
      env: { ...process.env, ...environment },
      stdio: ['ignore', 'pipe', 'pipe'],
    })
    const log = text(server.process.stderr)
    server.exited = new Promise((resolve) => server.process.once('exit', resolve))

    // The server prints its two addresses once it is listening.
    const lines = linesOf(server.process.stdout)
    const readAddress = async (prefix) => {
      const { value } = await lines.next()
      if (value === undefined) throw new Error(`the server exited:\n${await log}`)
      if (!value.startsWith(prefix)) throw new Error(`${value} does not begin with ${prefix}`)
      return value.slice(prefix.length)
    }
    server.address = await readAddress('listening on ')
    server.admin = await readAddress('admin on ')

    const scheme = options.includes('--admin-tls') ? 'https' : 'http'
    server.page = `${scheme}://${server.admin}/`
    return server
  }

  // Runs a `fairlock` command against this server, and returns its exit code and output.
  command(...words) {
    const env = { ...process.env, FAIRLOCK_SERVERS: this.address, FAIRLOCK_SECRET: this.secret }
    return new Promise((resolve) => {
      execFile(process.env.FAIRLOCK_BIN, words, { env }, (error, stdout, stderr) => {
        resolve({ code: error?.code ?? 0, stdout, stderr })
      })
    })
  }

  async kill() {
    this.process.kill('SIGKILL')
    await this.exited
  }
}

export class Client {
  // Connects and sends a hello with the client's name and, optionally, its secret.
  static async connect(address, name, secret) {
    const [host, port] = address.split(':')
    const client = new Client()
    client.socket = net.connect(Number(port), host)
    // receive() reports a closed connection as undefined.
    client.socket.on('error', () => {})
    client.lines = linesOf(client.socket)

    const auth = secret ? ` auth=${secret}` : ''
    await client.request(`H 1 name=${encode(name)}${auth}`)
    return client
  }

  send(line) {
    this.socket.write(line + '\n')
  }

  async receive() {
    return (await this.lines.next()).value
  }

  async request(line) {
    this.send(line)
    return this.receive()
  }

  // Acquires a free key. The lease is in seconds.
  async acquire(key, lease = LEASE) {
    const reply = await this.request(`A ${encode(key)} ${lease} -`)
    if (!reply.startsWith('A ')) throw new Error(reply)
  }

  // Acquires free keys without waiting for each reply in turn.
  async acquireAll(keys) {
    this.send(keys.map((key) => `A ${encode(key)} ${LEASE} -`).join('\n'))
    for (const key of keys) {
      const reply = await this.receive()
      if (!reply.startsWith('A ')) throw new Error(`${key}: ${reply}`)
    }
  }

  // Joins the key's queue, with no limit on the wait.
  enqueue(key) {
    this.send(`A ${encode(key)} ${LEASE} 0`)
  }

  close() {
    this.socket.destroy()
  }
}

function linesOf(stream) {
  return createInterface({ input: stream })[Symbol.asyncIterator]()
}

// Percent-encodes control characters, spaces and `%`, as the protocol requires in keys and names.
export function encode(value) {
  return value.replace(/[\0-\x20\x7f%]/g, (char) => {
    const hex = char.charCodeAt(0).toString(16).toUpperCase()
    return `%${hex.padStart(2, '0')}`
  })
}
