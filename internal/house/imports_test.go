// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"maps"
	"slices"
	"strings"
	"testing"
)

// arrows says, for each folder, which others it may import. A folder not listed
// takes the rule of the nearest folder above it; every folder may import what
// lies below itself.
var arrows = map[string][]string{
	".":                             {}, // what the command carries of the root's files
	"cmd":                           {".", "agent", "coordinator", "internal", "model", "placement", "proto", "store", "transport", "verify"},
	"bench":                         {"agent", "coordinator", "internal", "model", "placement", "proto", "store", "test/support", "transport"},
	"test/chaos":                    {"coordinator/farm", "model", "test/support"},
	"test/comfyclients":             {"coordinator/comfy", "test/support"},
	"test/footprint":                {"agent", "coordinator/reconcile", "model"},
	"test":                          {"coordinator/farm"},
	"test/support":                  {"model"},
	"test/support/cluster":          {"model", "transport/identity"},
	"test/support/clusters":         {"placement"},
	"verify":                        {"agent", "model"},
	"coordinator":                   {"internal/event", "internal/problems", "model", "placement", "proto", "store", "transport"},
	"coordinator/reconcile":         {"internal/event", "model", "placement"},
	"coordinator/runcore":           {},
	"coordinator/internal/health":   {},
	"coordinator/internal/copyplan": {},
	"coordinator/farm":              {},
	"agent":                         {"internal/event", "internal/problems", "model", "proto", "store", "transport"},
	"agent/engine":                  {"agent/device", "model"},
	"agent/stagecore":               {},
	"agent/trial":                   {"agent/calibration", "agent/device", "agent/engine", "model"},
	"transport":                     {"proto"},
	"store":                         {"proto", "transport/identity"}, // who wrote a key is told by its certificate
	"store/records":                 {},
	"placement":                     {"model"},
	"placement/planner":             {"model", "placement"},
	"model":                         {},
	"model/graph/wire":              {"model", "proto"},
	"proto":                         {},
	"internal/base":                 {},
	"internal/build":                {},
	"internal/event":                {"proto"},
	"internal/house":                {},
	"internal/kernels":              {},
	"internal/page":                 {},
	"internal/problems":             {"proto"},
}

// everywhere lists the folders that any package may import.
var everywhere = []string{"internal/base", "internal/kernels"}

// inTests lists the folders that tests may import in addition.
var inTests = []string{"test/support"}

// restricted lists, for a folder that the other rules would open to more, the only folders whose code may import it.
// Tests may import it anywhere.
var restricted = map[string][]string{
	"agent/trial":             {"bench", "cmd"},
	"internal/base/netns":     {"bench", "cmd/internal/cli/quickstart", "test/support/cluster", "test"},
	"internal/base/wallclock": {"cmd/distorch"},
}

// adapters are the libraries that one folder alone may import.
var adapters = map[string]string{
	"go.etcd.io/etcd":                 "store",
	"github.com/hashicorp/memberlist": "transport/gossip",
	"github.com/spf13/viper":          "cmd/internal/config",
	"github.com/NVIDIA/go-nvml":       "agent/device",
	"github.com/klauspost/compress":   "model/planes",
	"github.com/minio":                "coordinator/farm/blobstore",
	"github.com/prometheus":           "cmd/internal/metrics",
}

func within(name, folder string) bool {
	return name == folder || strings.HasPrefix(name, folder+"/")
}

// ruleOf is the longest folder of arrows that pkg lies in.
func ruleOf(pkg string) (rule string) {
	for folder := range arrows {
		if within(pkg, folder) && len(folder) > len(rule) {
			rule = folder
		}
	}
	return rule
}

func allowed(pkg, imported string, test bool) bool {
	if users, ok := restricted[imported]; ok && !test {
		return slices.ContainsFunc(users, func(folder string) bool { return within(pkg, folder) })
	}
	rule := ruleOf(pkg)
	holds := func(folder string) bool { return within(imported, folder) }
	return holds(rule) || slices.ContainsFunc(everywhere, holds) || slices.ContainsFunc(arrows[rule], holds) ||
		test && slices.ContainsFunc(inTests, holds)
}

// violations lists what pkg imports and must not.
func violations(pkg string, imports []string, test bool) (wrong []string) {
	for _, imported := range imports {
		for library, folder := range adapters {
			if within(imported, library) && !within(pkg, folder) {
				wrong = append(wrong, pkg+" imports "+imported+", which only "+folder+" may")
			}
		}
		ours := relative(imported)
		if ours != imported && !allowed(pkg, ours, test) {
			wrong = append(wrong, pkg+" imports "+ours+", which "+ruleOf(pkg)+" must not")
		}
	}
	return wrong
}

func TestImportArrows(t *testing.T) {
	for _, p := range packages(t) {
		if ruleOf(p.ImportPath) == "" {
			t.Errorf("%s: no rule says what this folder may import; add it to arrows", p.ImportPath)
			continue
		}
		for _, wrong := range append(violations(p.ImportPath, p.imports, false), violations(p.ImportPath, p.tests, true)...) {
			t.Error(wrong)
		}
	}
}

// TestArrowsRefuse holds the rules against the imports that they are there for.
func TestArrowsRefuse(t *testing.T) {
	const m = module + "/"
	for _, tc := range []struct {
		pkg, imported string
		test, refused bool
	}{
		{"coordinator/endpoint", m + "agent/stage", false, true},
		{"agent/stage", m + "coordinator", false, true},
		{"agent/stage", m + "placement", true, true},
		{"transport", m + "coordinator", false, true},
		{"transport/gossip", m + "agent", false, true},
		{"transport", m + "placement", false, true},
		{"placement", m + "cmd/distorch", false, true},
		{"placement", m + "proto/distorch/v1", false, true},
		{"model/graph", m + "proto/distorch/v1", false, true},
		{"coordinator/reconcile", m + "coordinator", false, true},
		{"coordinator/reconcile", m + "store", false, true},
		{"coordinator/runcore", m + "proto/distorch/v1", false, true},
		{"agent/stagecore", m + "transport", false, true},
		{"agent/engine/native", m + "proto/distorch/v1", false, true},
		{"agent/engine/native", m + "agent/stage", false, true},
		{"coordinator", "go.etcd.io/etcd/client/v3", false, true},
		{"agent", "go.etcd.io/etcd/client/v3/concurrency", true, true},
		{"transport", "github.com/hashicorp/memberlist", false, true},
		{"cmd/distorch", "github.com/spf13/viper", false, true},
		{"agent", "github.com/NVIDIA/go-nvml/pkg/nvml", false, true},
		{"agent", m + "test/support/memnet", false, true},
		{"agent", m + "agent/trial", false, true},
		{"transport", m + "internal/base/netns", false, true},
		{"verify", m + "coordinator", false, true},
		{"agent/stage", m + "verify", true, true},

		{"agent", m + "test/support/memnet", true, false},
		{"model/graph/wire", m + "proto/distorch/v1", false, false},
		{"model/graph/wire", m + "model/graph", false, false},
		{"model/arch", m + "model/graph", false, false},
		{"agent/engine/native", m + "agent/engine", false, false},
		{"agent/engine/native", m + "model/graph", false, false},
		{"coordinator", m + "coordinator/reconcile", false, false},
		{"coordinator", m + "transport/identity", false, false},
		{"cmd/distorch", m + "cmd/internal/config", false, false},
		{"cmd/distorch", m + "verify", false, false},
		{"verify", m + "agent/stage", false, false},
		{"store", "go.etcd.io/etcd/server/v3/embed", false, false},
		{"transport/gossip", "github.com/hashicorp/memberlist", false, false},
	} {
		if refused := len(violations(tc.pkg, []string{tc.imported}, tc.test)) > 0; refused != tc.refused {
			t.Errorf("%s imports %s (test %v): refused %v, want %v", tc.pkg, tc.imported, tc.test, refused, tc.refused)
		}
	}
}

// topFolder returns the top-level folder of a package. Each folder directly below internal counts as
// one, because Go allows no other place for private packages that several folders share.
func topFolder(pkg string) string {
	parts := strings.Split(pkg, "/")
	if parts[0] == "internal" && len(parts) > 1 {
		return "internal/" + parts[1]
	}
	return parts[0]
}

// findCycle returns a path that ends at a folder which it has visited before, or nil. It is a
// depth-first search that continues the given path.
func findCycle(imports map[string]map[string]bool, path ...string) []string {
	for _, next := range slices.Sorted(maps.Keys(imports[path[len(path)-1]])) {
		longer := append(slices.Clip(path), next)
		if slices.Contains(path, next) {
			return longer
		}
		if cycle := findCycle(imports, longer...); cycle != nil {
			return cycle
		}
	}
	return nil
}

// TestFoldersHaveNoCycle checks that no top-level folder imports one that imports it, directly or
// through others. The imports of tests do not count.
func TestFoldersHaveNoCycle(t *testing.T) {
	imports := map[string]map[string]bool{}
	for _, p := range packages(t) {
		from := topFolder(p.ImportPath)
		if imports[from] == nil {
			imports[from] = map[string]bool{}
		}
		for _, imported := range p.imports {
			if ours := relative(imported); ours != imported && topFolder(ours) != from {
				imports[from][topFolder(ours)] = true
			}
		}
	}
	for _, folder := range slices.Sorted(maps.Keys(imports)) {
		if cycle := findCycle(imports, folder); cycle != nil {
			t.Fatalf("folders import each other: %s", strings.Join(cycle, " -> "))
		}
	}
	imports["proto"]["cmd"] = true
	if findCycle(imports, "cmd") == nil {
		t.Error("an import of cmd by proto is not found to be a cycle")
	}
}

// TestArrowsHaveNoCycle checks that the rules let no two folders import each other.
func TestArrowsHaveNoCycle(t *testing.T) {
	for _, from := range slices.Sorted(maps.Keys(arrows)) {
		for _, to := range arrows[from] {
			for _, back := range arrows[to] {
				if back == from {
					t.Errorf("%s and %s may import each other", from, to)
				}
			}
		}
	}
}

// layers lists the product's top-level folders from the top down.
var layers = [][]string{{"cmd"}, {"verify"}, {"coordinator", "agent"}, {"placement", "store"}, {"model", "transport"}, {"internal"}, {"proto"}}

// TestArrowsPointDownwards checks that the rules let a folder import only itself and lower layers.
func TestArrowsPointDownwards(t *testing.T) {
	layerOf := func(folder string) (top string, layer int) {
		top, _, _ = strings.Cut(folder, "/")
		return top, slices.IndexFunc(layers, func(tops []string) bool { return slices.Contains(tops, top) })
	}
	for folder, allowed := range arrows {
		top, layer := layerOf(folder)
		if layer < 0 {
			continue
		}
		for _, imported := range allowed {
			if other, below := layerOf(imported); imported != "." && other != top && below <= layer {
				t.Errorf("%s may import %s, which is not in a lower layer; move the package to its subject", folder, imported)
			}
		}
	}
}
