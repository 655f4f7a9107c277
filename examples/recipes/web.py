"""Run with: gunicorn --worker-class gevent --workers 2 web:app"""

import time

import accounts
import fairlock
import flask
import psycopg

app = flask.Flask(__name__)
client = fairlock.Client()


@app.post("/accounts/<int:account>/deposit")
def deposit(account):
    with client.lock(f"account:{account}", wait=5) as lock, psycopg.connect(autocommit=True) as db:
        balance = accounts.read_balance(db, account, lock.token) + flask.request.json["amount"]
        time.sleep(0.02)  # Slow work, such as a call to a payment provider.
        accounts.write_balance(db, account, lock.token, balance)
    return {"balance": balance}


@app.errorhandler(fairlock.WaitTimeout)
@app.errorhandler(fairlock.ConnectionFailed)
def not_acquired(error):
    # The handler's body did not run, so the request is safe to repeat.
    app.logger.warning("%s", error)
    return {"error": "try again later"}, 503, {"Retry-After": "1"}
