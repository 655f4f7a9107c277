// Using the header from C++: smart pointers, lambdas and exceptions.

#include "support.h"

#include <atomic>
#include <functional>
#include <future>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

namespace {

struct Deleter {
    void operator()(fairlock_client *client) const
    {
        fairlock_client_close(client);
    }
    void operator()(fairlock_lock *lock) const
    {
        fairlock_release(lock);
    }
    void operator()(fairlock_cancel_token *token) const
    {
        fairlock_cancel_token_free(token);
    }
    void operator()(fairlock_server *server) const
    {
        fairlock_server_stop(server);
    }
    void operator()(fairlock_result *result) const
    {
        fairlock_result_free(result);
    }
};

using Client = std::unique_ptr<fairlock_client, Deleter>;
using Lock = std::unique_ptr<fairlock_lock, Deleter>;
using CancelToken = std::unique_ptr<fairlock_cancel_token, Deleter>;
using Server = std::unique_ptr<fairlock_server, Deleter>;
using Result = std::unique_ptr<fairlock_result, Deleter>;

struct Error : std::runtime_error {
    fairlock_status status;
    explicit Error(fairlock_status status)
        : std::runtime_error(fairlock_last_error()), status(status)
    {
    }
};

void throw_unless_ok(fairlock_status status)
{
    if (status != FAIRLOCK_OK)
        throw Error(status);
}

Server start()
{
    fairlock_server *server = nullptr;
    throw_unless_ok(fairlock_server_start(nullptr, nullptr, &server));
    return Server(server);
}

Client open(const Server &server)
{
    return Client(open_client(server.get()));
}

Lock acquire(const Client &client, const std::string &key,
             const fairlock_options &options = FAIRLOCK_OPTIONS_INIT)
{
    fairlock_lock *lock = nullptr;
    throw_unless_ok(fairlock_acquire(client.get(), key.data(), key.size(), &options, &lock));
    return Lock(lock);
}

bool is_held(const Client &client, const std::string &key)
{
    fairlock_result *result = nullptr;
    throw_unless_ok(fairlock_inspect(client.get(), key.data(), key.size(), &result));
    Result owned(result);
    return fairlock_result_lock(result, 0) != nullptr;
}

// Callbacks run exactly once, so the trampoline can free the closure.
using Callback = std::function<void(fairlock_status, Lock)>;

extern "C" void trampoline(void *data, fairlock_status status, fairlock_lock *lock)
{
    std::unique_ptr<Callback> callback(static_cast<Callback *>(data));
    (*callback)(status, Lock(lock));
}

void acquire_async(const Client &client, const std::string &key, Callback callback)
{
    std::unique_ptr<Callback> data(new Callback(std::move(callback)));
    throw_unless_ok(fairlock_acquire_async(client.get(), key.data(), key.size(), nullptr,
                                           trampoline, data.get()));
    data.release(); // Now owned by the trampoline.
}

void scope_exit_releases()
{
    Server server = start();
    Client client = open(server);

    {
        Lock lock = acquire(client, "order:42");
        CHECK(fairlock_lock_token(lock.get()) != 0);
        CHECK(is_held(client, "order:42"));
    }
    CHECK(!is_held(client, "order:42"));
}

void exception_releases()
{
    Server server = start();
    Client client = open(server);

    try {
        Lock lock = acquire(client, "order:42");
        throw std::logic_error("task failed");
    } catch (const std::logic_error &error) {
        CHECK_STR("task failed", error.what());
    }
    CHECK(!is_held(client, "order:42"));
}

void timeout_throws_status_and_message()
{
    Server server = start();
    Client client = open(server);
    Lock lock = acquire(client, "k");

    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.wait_ms = 20; // The key stays held, so any wait times out.
    try {
        acquire(client, "k", options);
        CHECK(!"two holders");
    } catch (const Error &error) {
        CHECK(error.status == FAIRLOCK_WAIT_TIMEOUT);
        CHECK(error.what()[0] != '\0');
    }
}

void lambda_receives_lock_with_binary_key()
{
    // Closing the client waits for the callback, so the promise outlives its use there.
    std::promise<Lock> promise;
    std::future<Lock> granted = promise.get_future();
    Server server = start();
    Client client = open(server);

    const std::string binary_key = {'a', '\0', 'b'};
    acquire_async(client, binary_key, [&](fairlock_status status, Lock lock) {
        CHECK_STATUS(FAIRLOCK_OK, status);
        promise.set_value(std::move(lock));
    });

    Lock lock = granted.get();
    std::size_t length = 0;
    const char *key = fairlock_lock_key(lock.get(), &length);
    CHECK(std::string(key, length) == binary_key);
}

// Valgrind reports a closure whose callback never runs.
void cancel_calls_every_pending_lambda()
{
    Server server = start();
    Client client = open(server);
    Lock lock = acquire(client, "k");

    CancelToken token(fairlock_cancel_token_new());
    fairlock_cancel_token *previous = fairlock_use_cancel_token(token.get());

    // The key is held, so all of these calls wait.
    std::atomic<int> cancelled{0};
    const int calls = 50;
    for (int i = 0; i < calls; i++)
        acquire_async(client, "k", [&](fairlock_status status, Lock) {
            CHECK_STATUS(FAIRLOCK_CANCELLED, status);
            cancelled++;
        });
    fairlock_use_cancel_token(previous);

    throw_unless_ok(fairlock_cancel(token.get()));
    client.reset(); // Waits for all callbacks.
    CHECK(cancelled == calls);
}

void threads_lose_no_update_under_lock()
{
    Server server = start();
    Client client = open(server);

    const int thread_count = 4;
    const int increments = 25;
    long counter = 0; // Protected only by the distributed lock.

    std::vector<std::thread> threads;
    for (int i = 0; i < thread_count; i++)
        threads.emplace_back([&] {
            for (int j = 0; j < increments; j++) {
                Lock lock = acquire(client, "counter");
                long seen = counter;
                // Widen the window in which a second holder would lose an update.
                sleep_ms(1);
                counter = seen + 1;
            }
        });

    for (std::thread &thread : threads)
        thread.join();
    CHECK(counter == thread_count * increments);
}

} // namespace

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(scope_exit_releases),
        TEST(exception_releases),
        TEST(timeout_throws_status_and_message),
        TEST(lambda_receives_lock_with_binary_key),
        TEST(cancel_calls_every_pending_lambda),
        TEST(threads_lose_no_update_under_lock),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
