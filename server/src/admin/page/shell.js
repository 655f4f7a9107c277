// Builds the commands that the page offers for copying.

import { displayKey } from 'page/text.js'

/** @import { Key } from 'page/json.js' */

/** The words that no shell interprets. */
const PLAIN_WORD = /^[\w.,:/@+-]+$/

/**
 * Returns the command that evicts the holders of a key, or `null` if the key contains NUL, which
 * cannot be an argument.
 *
 * @param {Key} key
 */
export function evictCommand(key) {
  const bytes = bytesOf(key)
  if (bytes.includes(0)) return null

  const { text, isEncoded } = displayKey(key)
  const argument = isEncoded ? quoteBytes(bytes) : quoteText(text)
  const endOfOptions = text.startsWith('-') ? '-- ' : ''
  return `fairlock evict ${endOfOptions}${argument}`
}

/** @param {Key} key */
function bytesOf(key) {
  if (key.key !== null) return new TextEncoder().encode(key.key)
  return Uint8Array.from(key.key_hex.match(/../g) ?? [], (pair) => Number.parseInt(pair, 16))
}

/** @param {string} text */
function quoteText(text) {
  return PLAIN_WORD.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`
}

/**
 * Quotes with `$'…'`, and escapes each byte other than a plain character. Even a shell without that
 * syntax therefore executes no part of the key.
 *
 * @param {Uint8Array} bytes
 */
function quoteBytes(bytes) {
  const parts = Array.from(bytes, (byte) => {
    const character = String.fromCharCode(byte)
    return PLAIN_WORD.test(character) ? character : `\\${byte.toString(8).padStart(3, '0')}`
  })
  return `$'${parts.join('')}'`
}
