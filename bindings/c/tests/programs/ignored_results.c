/* Never runs. The compiler must warn about each call, because it ignores the result. */
#include <fairlock.h>

void ignore_results(fairlock_client *client, fairlock_lock *lock, fairlock_acquire_callback done)
{
    const char *keys[] = {"k"};

    fairlock_client_open(nullptr, nullptr, &client);

    fairlock_acquire(client, "k", 1, nullptr, &lock);
    fairlock_try_acquire(client, "k", 1, nullptr, &lock);
    fairlock_acquire_all(client, keys, nullptr, 1, nullptr, &lock);
    fairlock_try_acquire_all(client, keys, nullptr, 1, nullptr, &lock);
    fairlock_campaign(client, "k", 1, "v", 1, nullptr, &lock);
    fairlock_attach(client, "k", 1, 1, nullptr, &lock);

    fairlock_acquire_async(client, "k", 1, nullptr, done, nullptr);
    fairlock_try_acquire_async(client, "k", 1, nullptr, done, nullptr);
    fairlock_acquire_all_async(client, keys, nullptr, 1, nullptr, done, nullptr);
    fairlock_campaign_async(client, "k", 1, "v", 1, nullptr, done, nullptr);

    fairlock_lock_check(lock);
    fairlock_lock_held(lock);
}
