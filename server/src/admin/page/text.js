// Displays keys, names and values as `fairlock inspect` does, and reads copies of them back.

import { element } from 'page/dom.js'

/** @import { Client, Key } from 'page/json.js' */

/** The number of characters above which a list elides a key. */
export const MAX_KEY_LENGTH = 100
/** The number of characters above which a list elides a client's name. */
export const MAX_NAME_LENGTH = 60
/** The number of characters that an elided text keeps at its end. */
const ELIDED_TAIL_LENGTH = 20

const INVISIBLE =
  /[\xad\u061c\u180e\u200b-\u200f\u202a-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb\u{e0000}-\u{e0fff}]/v
/** The characters that `is_printable` in core/session rejects. */
const UNPRINTABLE = new RegExp(`[[\\p{Cc}\\p{White_Space}${INVISIBLE.source}]--[ ]]`, 'v')
/** An emoji can consist of several, with invisible characters that join them. */
const EMOJI = /\p{RGI_Emoji}/gv
const EMOJI_OR_ENCODED = new RegExp(`(${EMOJI.source})|[ %]|${UNPRINTABLE.source}`, 'gv')
const ESCAPES = /((?:%[0-9a-f]{2})+)/i

/**
 * @typedef {object} DisplayText
 * @property {string} text
 * @property {boolean} isEncoded Whether `text` is percent-encoded.
 */

/**
 * Returns printable text unchanged, and percent-encodes anything else.
 *
 * @param {string} text
 * @returns {DisplayText}
 */
export function displayText(text) {
  const isEncoded = UNPRINTABLE.test(text) && UNPRINTABLE.test(text.replace(EMOJI, ''))
  return { text: isEncoded ? percentEncode(text) : text, isEncoded }
}

/** @param {string} text */
export const escapeText = (text) => displayText(text).text

/** @param {string} text */
function percentEncode(text) {
  return text.replace(EMOJI_OR_ENCODED, (match, emoji) => emoji ?? encodeURIComponent(match))
}

/** Matches the hexadecimal form of what may be one UTF-8 character, or else of one byte. */
const HEX_CHARACTER = /[cd].[89ab].|e.(?:[89ab].){2}|f.(?:[89ab].){3}|../gi

/**
 * Percent-encodes bytes that are given in hexadecimal, except for their printable characters.
 *
 * @param {string} hex
 */
function percentEncodeHex(hex) {
  return hex.replace(HEX_CHARACTER, (character) => {
    const encoded = character.toUpperCase().replace(/../g, '%$&')
    try {
      return percentEncode(decodeURIComponent(encoded))
    } catch {
      return encoded
    }
  })
}

/**
 * Returns the bytes that percent-encoded text stands for, in hexadecimal.
 *
 * @param {string} text
 */
function percentDecodeToHex(text) {
  /** @param {number} byte */
  const toHex = (byte) => byte.toString(16).padStart(2, '0')
  const parts = text.split(ESCAPES).map((part) => {
    if (ESCAPES.test(part)) return part.replaceAll('%', '')
    return Array.from(new TextEncoder().encode(part), toHex).join('')
  })
  return parts.join('')
}

/**
 * Returns the nodes of a text. Escapes are marked, unlike text that looks like them.
 *
 * @param {{ text: string, isEncoded?: boolean }} text
 */
export function markEscapes({ text, isEncoded }) {
  if (!isEncoded) return [text]
  return text.split(ESCAPES).map((part) => (ESCAPES.test(part) ? element('mark', '', part) : part))
}

/**
 * Returns the nodes of a message that has settings and commands in backticks.
 *
 * @param {string} message
 */
export function markCode(message) {
  const parts = message.split('`')
  return parts.map((part, index) => (index % 2 === 1 ? element('code', '', part) : part))
}

/**
 * Elides the middle, because keys usually differ at the end.
 *
 * @param {string} text
 * @param {number} maxLength
 */
export function elide(text, maxLength) {
  const chars = [...text]
  if (chars.length <= maxLength) return text

  const head = chars.slice(0, maxLength - ELIDED_TAIL_LENGTH - 1).join('')
  const tail = chars.slice(-ELIDED_TAIL_LENGTH).join('')
  return `${head}…${tail}`
}

/** @param {Key} row */
export const displayKey = (row) =>
  row.key === null ? { text: percentEncodeHex(row.key_hex), isEncoded: true } : displayText(row.key)

/**
 * @param {string} name
 * @param {Key} row
 */
export const keyQuery = (name, row) =>
  row.key === null ? `${name}_hex=${row.key_hex}` : `${name}=${encodeURIComponent(row.key)}`

/**
 * Returns the keys that a user may mean by `text`, with the literal one first. A pasted key can
 * have spaces around it, the quotes that `fairlock inspect` adds for the shell, or escapes.
 *
 * @param {string} text
 */
export function keySpellings(text) {
  const trimmed = text.trim()
  const quoted = /^'(.+)'$/.exec(trimmed)
  const unquoted = quoted ? quoted[1].replaceAll("'\\''", "'") : trimmed

  /** @type {Key[]} */
  const spellings = [...new Set([text, trimmed, unquoted])].map((key) => ({ key }))
  if (ESCAPES.test(trimmed)) spellings.push({ key: null, key_hex: percentDecodeToHex(trimmed) })
  return spellings
}

/** @param {Client} client */
export const clientName = (client) => displayText(client.name ?? 'unnamed')

/** @param {Client} client */
export const clientOrigin = (client) =>
  client.user ? `user ${escapeText(client.user)}, ${client.address}` : client.address

/** @param {Client} client */
export const clientText = (client) => `${clientName(client).text} (${clientOrigin(client)})`
