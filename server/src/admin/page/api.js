// Requests to the node's JSON endpoints.

const POLL_MS = 1000
const TIMEOUT_MS = 5000

class NetworkError extends Error {}

async function fetchJson(path) {
  // `fetch` rejects a URL with credentials, which a relative one would inherit from the page.
  const url = new URL(path, location.origin + location.pathname)

  let response
  let text
  try {
    response = await fetch(url, {
      cache: 'no-store',
      signal: AbortSignal.timeout(TIMEOUT_MS),
    })
    text = await response.text()
  } catch (error) {
    throw new NetworkError(
      error instanceof TypeError ? 'connection failed' : `timed out after ${TIMEOUT_MS / 1000} s`,
    )
  }

  if (!response.ok) throw new Error(`HTTP ${response.status}: ${errorReason(text)}`)
  return JSON.parse(text)
}

/** Returns the reason in the body of an error response, which is JSON or plain text. */
function errorReason(body) {
  try {
    return JSON.parse(body).error
  } catch {
    return body.trim()
  }
}

/**
 * Fetches `path(spelling)` for each spelling of a key, until the list `field` of a response is not
 * empty. Returns that spelling and response, or else the last ones.
 */
async function fetchFirstMatch(spellings, path, field) {
  for (const spelling of spellings) {
    const page = await fetchJson(path(spelling))
    if (page[field].length > 0 || spelling === spellings.at(-1)) return { spelling, page }
  }
}
