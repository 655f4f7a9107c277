package io.fairlock.spring;

import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.jspecify.annotations.Nullable;
import org.springframework.asm.AnnotationVisitor;
import org.springframework.asm.ClassReader;
import org.springframework.asm.ClassVisitor;
import org.springframework.asm.Handle;
import org.springframework.asm.MethodVisitor;
import org.springframework.asm.Opcodes;
import org.springframework.asm.SpringAsmInfo;
import org.springframework.asm.Type;
import org.springframework.util.ClassUtils;

/** The calls and types in the bytecode of one method. Types have their binary names. */
final class MethodCode extends MethodVisitor {
  /**
   * A call, or a callback: a lambda or a bound method reference. Its owner is the static type of
   * its receiver.
   */
  record Invocation(String owner, String name, String descriptor, boolean isCallback) {
    String signature() {
      return name + descriptor;
    }
  }

  final Class<?> declaringClass;
  final String name;

  /** The name and the descriptor, which an override shares. */
  final String signature;

  final List<Invocation> invocations = new ArrayList<>();

  /** The types of the objects that the method can obtain, apart from {@code this}. */
  final Set<String> valueTypes = new HashSet<>();

  final Set<String> annotations = new HashSet<>();

  private final int access;

  private MethodCode(Class<?> declaringClass, int access, String name, String descriptor) {
    super(SpringAsmInfo.ASM_VERSION);
    this.declaringClass = declaringClass;
    this.access = access;
    this.name = name;
    signature = name + descriptor;

    for (Type parameter : Type.getArgumentTypes(descriptor)) {
      addValue(parameter);
    }
  }

  /** Reads the methods that a type implements. Returns none for a generated class. */
  static List<MethodCode> readAll(Class<?> type) {
    List<MethodCode> methods = new ArrayList<>();
    var visitor =
        new ClassVisitor(SpringAsmInfo.ASM_VERSION) {
          @Override
          public @Nullable MethodVisitor visitMethod(
              int access, String name, String descriptor, String generics, String[] exceptions) {
            if ((access & Opcodes.ACC_ABSTRACT) != 0) {
              return null;
            }
            methods.add(new MethodCode(type, access, name, descriptor));
            return methods.getLast();
          }
        };

    try (InputStream file = type.getResourceAsStream(ClassUtils.getClassFileName(type))) {
      if (file != null) {
        new ClassReader(file).accept(visitor, ClassReader.SKIP_DEBUG | ClassReader.SKIP_FRAMES);
      }
    } catch (IOException e) {
      throw new UncheckedIOException("cannot read the class file of " + type.getName(), e);
    }
    return methods;
  }

  /** Returns whether the method has any of the {@code ACC_} flags of {@link Opcodes}. */
  boolean has(int flags) {
    return (access & flags) != 0;
  }

  @Override
  public @Nullable AnnotationVisitor visitAnnotation(String descriptor, boolean visible) {
    if (visible) {
      annotations.add(Type.getType(descriptor).getClassName());
    }
    return null;
  }

  @Override
  public void visitFieldInsn(int opcode, String owner, String field, String descriptor) {
    addValue(Type.getType(descriptor));
  }

  @Override
  public void visitTypeInsn(int opcode, String type) {
    addValue(Type.getObjectType(type));
  }

  @Override
  public void visitMethodInsn(
      int opcode, String owner, String method, String descriptor, boolean isInterface) {
    addValue(Type.getReturnType(descriptor));
    addInvocation(owner, method, descriptor, false);
  }

  /** Finds lambdas and method references. */
  @Override
  public void visitInvokeDynamicInsn(
      String method, String descriptor, Handle bootstrap, Object... arguments) {
    addValue(Type.getReturnType(descriptor));

    // A reference that captures nothing, such as Orders::ship, gets its receiver from elsewhere.
    boolean captures = Type.getArgumentCount(descriptor) > 0;
    for (Object argument : arguments) {
      if (captures && argument instanceof Handle target) {
        addInvocation(target.getOwner(), target.getName(), target.getDesc(), true);
      }
    }
  }

  private void addInvocation(String owner, String method, String descriptor, boolean isCallback) {
    String ownerName = Type.getObjectType(owner).getClassName();
    invocations.add(new Invocation(ownerName, method, descriptor, isCallback));
  }

  private void addValue(Type type) {
    Type element = type.getSort() == Type.ARRAY ? type.getElementType() : type;
    if (element.getSort() == Type.OBJECT) {
      valueTypes.add(element.getClassName());
    }
  }
}
