package io.fairlock.programs;

import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import java.lang.ref.WeakReference;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Path;

/** Deploys an application twice, as a servlet container does, and undeploys one of them. */
public final class ClassLoaders {
  private static final long POLL_MILLIS = 50;

  public static void main(String[] arguments) throws Exception {
    // Turn logging off, because closing a client before its lock logs a warning.
    System.setProperty("java.util.logging.config.file", "/dev/null");

    AutoCloseable staying = deploy("staying");
    AutoCloseable leaving = deploy("leaving");

    // This loop never ends if anything, such as a library thread, keeps the loader reachable.
    var loader = new WeakReference<>(leaving.getClass().getClassLoader());
    leaving.close();
    leaving = null;
    while (!loader.refersTo(null)) {
      System.gc();
      Thread.sleep(POLL_MILLIS);
    }

    // A redeployment gets a new copy of the library, and the other application keeps its lock.
    deploy("leaving").close();
    staying.close();
    System.out.println("unloaded");
  }

  /** Starts an {@link Application} in a new class loader, which loads the jar for itself. */
  private static AutoCloseable deploy(String key) throws Exception {
    URL[] classPath = {
      Path.of(System.getProperty("jar")).toUri().toURL(),
      ClassLoaders.class.getProtectionDomain().getCodeSource().getLocation()
    };
    var loader = new URLClassLoader(classPath, ClassLoader.getPlatformClassLoader());

    // A class literal would refer to the copy in this program's own class loader.
    Class<?> application = loader.loadClass(ClassLoaders.class.getName() + "$Application");
    return (AutoCloseable) application.getConstructor(String.class).newInstance(key);
  }

  /**
   * Holds one lock. The fields are static, so that the client and the lock stay reachable for as
   * long as the class loader does.
   */
  public static final class Application implements AutoCloseable {
    private static final FairlockClient CLIENT = FairlockClient.builder().build();
    private static LockHandle lock;

    public Application(String key) {
      lock = CLIENT.async().lock(key).join();
    }

    @Override
    public void close() {
      CLIENT.close();
      lock.close();
    }
  }
}
