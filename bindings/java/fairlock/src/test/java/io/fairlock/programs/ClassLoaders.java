package io.fairlock.programs;

import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import java.lang.ref.WeakReference;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Path;

/** Deploys an application twice, as a servlet container does, and undeploys one of them. */
public final class ClassLoaders {
  public static void main(String[] arguments) throws Exception {
    // Closing a client before its lock logs a warning.
    System.setProperty("java.util.logging.config.file", "/dev/null");
    AutoCloseable staying = deploy("staying");
    AutoCloseable leaving = deploy("leaving");

    var loader = new WeakReference<>(leaving.getClass().getClassLoader());
    leaving.close();
    leaving = null;
    while (!loader.refersTo(null)) {
      System.gc();
      Thread.sleep(50);
    }

    // A redeployment gets a new copy of the library, and the other application keeps its lock.
    deploy("leaving").close();
    staying.close();
    System.out.println("unloaded");
  }

  private static AutoCloseable deploy(String key) throws Exception {
    URL[] classPath = {
      Path.of(System.getProperty("jar")).toUri().toURL(),
      ClassLoaders.class.getProtectionDomain().getCodeSource().getLocation()
    };
    var loader = new URLClassLoader(classPath, ClassLoader.getPlatformClassLoader());
    Class<?> application = loader.loadClass(ClassLoaders.class.getName() + "$Application");
    return (AutoCloseable) application.getConstructor(String.class).newInstance(key);
  }

  /** Static fields keep everything reachable from the class loader. */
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
