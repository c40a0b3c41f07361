// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"go/ast"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// opensSockets matches the names that listen or dial without internal/base/network.
var opensSockets = regexp.MustCompile(`^((net|tls)\.(Dial\w*|Listen|Listen[A-Z]\w*)|grpc\.(NewClient|Dial|DialContext)|` +
	`http\.(DefaultClient|Get|Head|Post|PostForm|ListenAndServe\w*)|transport\.NewListener\w*)$`)

// outsideTheProduct are the folders of programs for developers and of test doubles.
var outsideTheProduct = []string{"bench", "test", "tools", "internal/base/netns"}

// socketExceptions lists the uses outside internal/base/network, with the reason. It may only shrink.
var socketExceptions = map[string]string{
	"agent/engine/torch net.ListenConfig":   "the worker is a child process",
	"cmd/internal/client grpc.NewClient":    "it has several addresses, and dials them through the seam",
	"store transport.NewListenerWithOpts":   "etcd's members dial each other on real sockets",
	"transport net.DialUnix":                "passes shared memory between processes",
	"transport net.ListenUnix":              "passes shared memory between processes",
	"transport/address net.Dialer":          "a UDP socket reads the routing table and sends nothing",
	"transport/mdns net.ListenMulticastUDP": "multicast DNS is UDP",
}

// socketUses returns the names in a file that bypass internal/base/network. An HTTP client counts
// unless its file uses network.Dialer, or tunnel.Dial, which opens a stream on a gRPC connection.
func socketUses(f *ast.File) (uses []string) {
	name := func(n ast.Node) string {
		if s, ok := n.(*ast.SelectorExpr); ok {
			if pkg, ok := s.X.(*ast.Ident); ok {
				return pkg.Name + "." + s.Sel.Name
			}
		}
		return ""
	}
	var hasHTTPClient, hasDialer bool
	ast.Inspect(f, func(n ast.Node) bool {
		if literal, ok := n.(*ast.CompositeLit); ok {
			hasHTTPClient = hasHTTPClient || name(literal.Type) == "http.Client" || name(literal.Type) == "http.Transport"
		}
		hasDialer = hasDialer || name(n) == "network.Dialer" || name(n) == "tunnel.Dial"
		if opensSockets.MatchString(name(n)) {
			uses = append(uses, name(n))
		}
		return true
	})
	if hasHTTPClient && !hasDialer {
		uses = append(uses, "http.Client")
	}
	return uses
}

// TestNetworkSeam checks that the product listens and dials through internal/base/network, so that
// tests can run it on an in-memory network.
func TestNetworkSeam(t *testing.T) {
	used := map[string]bool{}
	for _, p := range packages(t) {
		if p.ImportPath == "internal/base/network" || slices.ContainsFunc(outsideTheProduct, func(folder string) bool { return within(p.ImportPath, folder) }) {
			continue
		}
		for _, file := range p.files {
			if strings.HasSuffix(file, "_test.go") {
				continue
			}
			_, f := parse(t, path.Join(p.ImportPath, filepath.Base(file)))
			for _, use := range socketUses(f) {
				key := p.ImportPath + " " + use
				if used[key] = true; socketExceptions[key] == "" {
					t.Errorf("%s uses %s: listen and dial through internal/base/network", file, use)
				}
			}
		}
	}
	for key := range socketExceptions {
		if !used[key] {
			t.Errorf("%s is no longer used: remove it from socketExceptions", key)
		}
	}
}
