// Makes keys, names and values safe to display.

/** The number of characters above which a key is elided. */
const MAX_KEY_LENGTH = 100
/** The number of characters above which a client's name or a lock's value is elided. */
const MAX_TEXT_LENGTH = 60
/** The number of characters that an elided text keeps at its end. */
const ELIDED_TAIL_LENGTH = 20

/** Escapes invisible and bidirectional characters, and backslashes to keep that unambiguous. */
function escapeText(text) {
  return text.replace(/[\\\p{Cc}\p{Cf}\p{Co}\p{Cn}\p{Zl}\p{Zp}]/gu, (char) =>
    char === '\\' ? '\\\\' : `\\u{${char.codePointAt(0).toString(16)}}`,
  )
}

/** Elides the middle, because keys usually differ at the end. */
function elide(text, maxLength) {
  const chars = [...text]
  if (chars.length <= maxLength) return text

  const head = chars.slice(0, maxLength - ELIDED_TAIL_LENGTH - 1).join('')
  const tail = chars.slice(-ELIDED_TAIL_LENGTH).join('')
  return `${head}…${tail}`
}

// A key that is not valid UTF-8 is `null`, and its bytes are in `key_hex`.
const keyText = (row) => (row.key === null ? `\\hex{${row.key_hex}}` : escapeText(row.key))
const keyQuery = (name, row) =>
  row.key === null ? `${name}_hex=${row.key_hex}` : `${name}=${encodeURIComponent(row.key)}`

const clientName = (client) => (client.name === null ? 'unnamed' : escapeText(client.name))
const clientOrigin = (client) =>
  client.user ? `user ${escapeText(client.user)}, ${client.address}` : client.address
const clientText = (client) =>
  `${elide(clientName(client), MAX_TEXT_LENGTH)} (${clientOrigin(client)})`
