package shop;

import java.lang.invoke.MethodHandles;
import org.springframework.asm.ClassReader;
import org.springframework.asm.ClassVisitor;
import org.springframework.asm.ClassWriter;
import org.springframework.asm.MethodVisitor;
import org.springframework.asm.Opcodes;

/** Imitates Kotlin 2.4, which renames an override that takes or returns a value class. */
final class KotlinOverrides {
  private KotlinOverrides() {}

  /**
   * Loads a class of this package, with its method {@code test} renamed. This fails if the JVM has
   * already loaded the class, so call it once for each class.
   */
  static Class<?> define(String name) throws Exception {
    try (var file = KotlinOverrides.class.getResourceAsStream(name + ".class")) {
      var reader = new ClassReader(file);
      var writer = new ClassWriter(0);
      reader.accept(new Renamer(writer), 0);
      return MethodHandles.lookup().defineClass(writer.toByteArray());
    }
  }

  /** Renames the override, and the call of it in its bridge method. */
  private static class Renamer extends ClassVisitor {
    Renamer(ClassVisitor next) {
      super(Opcodes.ASM9, next);
    }

    /** Kotlin appends a hyphen and a hash of the signature. The value of the hash is irrelevant. */
    static String rename(String name) {
      return name.equals("test") ? "test-hash" : name;
    }

    @Override
    public MethodVisitor visitMethod(
        int access, String name, String descriptor, String signature, String[] exceptions) {
      boolean isBridge = (access & Opcodes.ACC_BRIDGE) != 0;
      if (!isBridge) {
        return super.visitMethod(access, rename(name), descriptor, signature, exceptions);
      }

      MethodVisitor bridge = super.visitMethod(access, name, descriptor, signature, exceptions);
      return new MethodVisitor(api, bridge) {
        @Override
        public void visitMethodInsn(
            int opcode, String owner, String callee, String type, boolean isInterface) {
          super.visitMethodInsn(opcode, owner, rename(callee), type, isInterface);
        }
      };
    }
  }
}
