// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/base/protocol"
)

// digestProtocol returns a digest of the messages and services without their comments, and of the operation set.
func digestProtocol(t *testing.T) string {
	t.Helper()
	read := func(path string) []byte {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return data
	}
	files, _ := filepath.Glob("../../proto/distorch/*/*.proto")
	opSet := regexp.MustCompile(`const OpSet = \d+`).Find(read("../../model/graph/op.go"))
	if len(files) == 0 || opSet == nil {
		t.Fatalf("found %d .proto files, and the operation set %q", len(files), opSet)
	}
	digest, layout := sha256.New(), regexp.MustCompile(`//.*|\s+`)
	digest.Write(opSet)
	for _, path := range files {
		digest.Write(layout.ReplaceAll(read(path), nil))
	}
	return fmt.Sprintf("%.8x", digest.Sum(nil))
}

// Line N of testdata/protocols.txt has the digest of protocol N. Lines are only ever added.
func TestProtocolRisesWithTheMessages(t *testing.T) {
	data, err := os.ReadFile("testdata/protocols.txt")
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(strings.TrimSpace(string(data)), "\n")
	digest := digestProtocol(t)
	if len(lines) != protocol.Version || lines[len(lines)-1] != fmt.Sprint(protocol.Version, " ", digest) {
		t.Errorf("the messages or the operation set are not those of protocol %d; set protocol.Version to %d, and add the line \"%d %s\" to testdata/protocols.txt",
			protocol.Version, len(lines)+1, len(lines)+1, digest)
	}
}
