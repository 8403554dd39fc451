// Lists what a declaration file exports: a line for each member of each union, at any depth of fields, arguments and results.
// Usage: node exported_types.cjs FOLDER_OF_TYPESCRIPT FILE

const ts = require(process.argv[2]);

const file = process.argv[3];
const program = ts.createProgram([file], { strict: true, exactOptionalPropertyTypes: true, module: ts.ModuleKind.Node16, target: ts.ScriptTarget.ES2022, types: [] });
const [error] = ts.getPreEmitDiagnostics(program, program.getSourceFile(file));
if (error) throw new Error(ts.flattenDiagnosticMessageText(error.messageText, "\n"));
const checker = program.getTypeChecker();
const lines = new Set();

function list(path, type) {
  if (type.isUnion()) return type.types.forEach((one) => list(path, one));
  // The package's interfaces are compared by their members, as TypeScript does. Classes and built-in types go by their names.
  const isBuiltIn = type.symbol?.declarations?.some((one) => program.isSourceFileDefaultLibrary(one.getSourceFile()));
  if (!type.isTypeParameter() && type.symbol?.flags & (isBuiltIn ? ts.SymbolFlags.Interface | ts.SymbolFlags.Function : ts.SymbolFlags.Class)) {
    lines.add(`${path}: ${type.symbol.name}`);
    if (type.objectFlags & ts.ObjectFlags.Reference) checker.getTypeArguments(type).forEach((one, index) => list(`${path}<${index}>`, one));
  } else if ((type.isIntersection() ? type.types : [type]).every((one) => one.flags & ts.TypeFlags.Object)) listMembers(path, type);
  else lines.add(`${path}: ${checker.typeToString(type)}`);
}

function listMembers(path, type) {
  for (const one of checker.getPropertiesOfType(type)) list(`${path}.${one.name}${one.flags & ts.SymbolFlags.Optional ? "?" : ""}`, checker.getTypeOfSymbol(one));
  for (const index of checker.getIndexInfosOfType(type)) list(`${path}[${checker.typeToString(index.keyType)}]`, index.type);
  for (const signature of [...type.getCallSignatures(), ...type.getConstructSignatures()]) {
    signature.parameters.forEach((one, index) => list(`${path}(${index})`, checker.getTypeOfSymbol(one)));
    list(`${path}()`, signature.getReturnType());
  }
}

for (const symbol of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(file)))) {
  if (symbol.flags & ts.SymbolFlags.Value) listMembers(`typeof ${symbol.name}`, checker.getTypeOfSymbol(symbol));
  if (symbol.flags & ts.SymbolFlags.Type) (symbol.flags & ts.SymbolFlags.TypeAlias ? list : listMembers)(symbol.name, checker.getDeclaredTypeOfSymbol(symbol));
}
console.log([...lines].sort().join("\n"));
