// A lock guard for C++. Each guard owns one grant, so threads share only the client.

#include <fairlock.h>

#include <atomic>
#include <cstdint>
#include <cstdio>
#include <future>
#include <memory>
#include <print>
#include <stdexcept>
#include <string_view>
#include <vector>

// Holds a key until it is destroyed. It can be moved, but not copied.
class Guard {
public:
    // Waits for the key. Throws if the acquire fails.
    Guard(fairlock_client *client, std::string_view key, const fairlock_options *options = nullptr)
    {
        fairlock_lock *lock;
        check(fairlock_acquire(client, key.data(), key.size(), options, &lock));
        lock_.reset(lock);
    }

    // Pass this with each write, so that the resource can reject a former holder.
    std::uint64_t token() const { return fairlock_lock_token(lock_.get()); }

    // Throws if the lock was lost, which the destructor cannot report.
    void release() { check(fairlock_release(lock_.release())); }

private:
    static void check(fairlock_status status)
    {
        if (status != FAIRLOCK_OK)
            throw std::runtime_error(fairlock_last_error());
    }

    struct Release {
        void operator()(fairlock_lock *lock) const { fairlock_release(lock); }
    };
    std::unique_ptr<fairlock_lock, Release> lock_;
};

int main()
{
    fairlock_client *client;
    if (fairlock_client_open(nullptr, nullptr, &client) != FAIRLOCK_OK) {
        std::println(stderr, "{}", fairlock_last_error());
        return 1;
    }

    std::atomic<int> counter = 0;
    auto increment = [&] {
        for (int i = 0; i < 10; i++) {
            Guard guard(client, "counter");
            // A write to another service would also pass guard.token().
            counter = counter + 1;
            guard.release();
        }
    };
    std::vector<std::future<void>> threads;
    for (int i = 0; i < 4; i++)
        threads.push_back(std::async(std::launch::async, increment));
    for (auto &thread : threads)
        thread.get();

    std::println("counter = {}", counter.load());
    fairlock_client_close(client);
}
