// A server process and a raw protocol client.
import { spawn } from 'node:child_process'
import net from 'node:net'
import { createInterface } from 'node:readline'
import { text } from 'node:stream/consumers'

export class Server {
  // Starts `fairlock serve`, without a data directory unless the options name one.
  static async start(options, environment = {}) {
    const server = new Server()
    if (!options.includes('--data-dir')) options = ['--ephemeral', ...options]
    server.process = spawn(process.env.FAIRLOCK_BIN, ['serve', ...options], {
      env: { ...process.env, ...environment },
      stdio: ['ignore', 'pipe', 'pipe'],
    })
    const log = text(server.process.stderr)
    server.exited = new Promise((resolve) => server.process.once('exit', resolve))

    // The server prints its two addresses once it is listening.
    const lines = createInterface({ input: server.process.stdout })[Symbol.asyncIterator]()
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

  async kill() {
    this.process.kill('SIGKILL')
    await this.exited
  }
}

export class Client {
  static async connect(address, name, auth) {
    const client = new Client()
    const port = Number(address.split(':').pop())
    client.socket = net.connect(port, '127.0.0.1')
    // receive() reports a closed connection as undefined.
    client.socket.on('error', () => {})
    client.lines = createInterface({ input: client.socket })[Symbol.asyncIterator]()

    await client.request(`H 1 name=${encode(Buffer.from(name))}${auth ? ` auth=${auth}` : ''}`)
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

  // Acquires a free key, and returns the token. The lease is in seconds.
  async acquire(key, lease = 600) {
    const reply = await this.request(`A ${encode(key)} ${lease} -`)
    if (!reply.startsWith('A ')) throw new Error(reply)
    return reply.split(' ').pop()
  }

  // Joins the key's queue, with no limit on the wait.
  enqueue(key) {
    this.send(`A ${encode(key)} 600 0`)
  }

  close() {
    this.socket.destroy()
  }
}

// Percent-encodes a UTF-8 key for the wire protocol.
export function encode(key) {
  const text = Buffer.from(key).toString('utf8')
  return text.replace(
    /[\0-\x20\x7f%]/g,
    (char) => '%' + char.charCodeAt(0).toString(16).toUpperCase().padStart(2, '0'),
  )
}
