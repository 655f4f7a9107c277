// Declarations that the type check of the package's JavaScript needs. See tsconfig.json.

/** A platform package, which exports the path of its addon. */
declare module '@fairlock/*' {
  const filename: string
  export = filename
}

interface ArrayConstructor {
  /** TypeScript's own signature does not narrow read-only arrays. */
  isArray(value: unknown): value is readonly unknown[]
}
