"""Limits all processes together to 10 calls per second."""

import fairlock

client = fairlock.Client()


@client.semaphore("rate:geocoder", limit=10, min_hold=1, wait=30)
def geocode(address):
    return f"coordinates of {address}"  # Call the rate-limited service here.
