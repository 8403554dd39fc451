// Lists the exported API of the packages in some folders: a line for each type, field, constant, variable and function.
// The fields of a struct keep their order.
package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"sort"
	"strings"
)

var lines = map[string][]string{} // by declaration

func add(name string, parts ...any) {
	lines[name] = append(lines[name], name+" "+fmt.Sprintln(parts...))
}

func addType(name string, spec *ast.TypeSpec) {
	structure, isStruct := spec.Type.(*ast.StructType)
	if !isStruct {
		add(name, "type", types.ExprString(spec.Type))
		return
	}
	add(name, "struct")
	for _, field := range structure.Fields.List {
		tag := ""
		if field.Tag != nil {
			tag = field.Tag.Value
		}
		if field.Names == nil {
			add(name, "embeds", types.ExprString(field.Type), tag)
		}
		for _, one := range field.Names {
			if one.IsExported() {
				add(name, "field", one.Name, types.ExprString(field.Type), tag)
			}
		}
	}
}

func addValues(prefix string, spec *ast.ValueSpec, isConstant bool) {
	for index, one := range spec.Names {
		kind, value := "", ""
		if spec.Type != nil {
			kind = types.ExprString(spec.Type)
		}
		if isConstant && spec.Values != nil {
			value = types.ExprString(spec.Values[index])
		}
		if one.IsExported() {
			add(prefix+one.Name, "value", kind, value)
		}
	}
}

func addDeclaration(prefix string, declaration ast.Decl) {
	switch found := declaration.(type) {
	case *ast.FuncDecl:
		receiver := ""
		if found.Recv != nil {
			receiver = types.ExprString(found.Recv.List[0].Type) + "."
		}
		if found.Name.IsExported() && ast.IsExported(strings.TrimPrefix(receiver, "*")+found.Name.Name) {
			add(prefix+receiver+found.Name.Name, types.ExprString(found.Type))
		}
	case *ast.GenDecl:
		for _, spec := range found.Specs {
			if one, isType := spec.(*ast.TypeSpec); isType && one.Name.IsExported() {
				addType(prefix+one.Name.Name, one)
			} else if one, isValue := spec.(*ast.ValueSpec); isValue {
				addValues(prefix, one, found.Tok == token.CONST)
			}
		}
	}
}

func main() {
	for _, folder := range os.Args[1:] {
		paths, _ := filepath.Glob(filepath.Join(folder, "*.go"))
		for _, path := range paths {
			file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
			if err != nil {
				panic(err)
			}
			for _, declaration := range file.Decls {
				if !strings.HasSuffix(path, "_test.go") {
					addDeclaration(file.Name.Name+".", declaration)
				}
			}
		}
	}
	var names []string
	for name := range lines {
		names = append(names, name)
	}
	sort.Strings(names)
	for _, name := range names {
		fmt.Print(strings.Join(lines[name], ""))
	}
}
