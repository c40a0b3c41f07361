// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package machine describes the local machine: its default node name, an agent's share of the CPU
// cores, and a full disk.
//
// The packages under cmd/internal import it. It starts no goroutine.
package machine

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"os"
	"strings"
	"unicode"

	"golang.org/x/text/unicode/norm"

	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/transport/identity"
)

// maxNameStem bounds the part of a derived node name that comes from the host name.
const maxNameStem = 40

// nodeNameOf returns a valid node name for any host name: its first label in lower case. If that
// is not a valid name, the result is its ASCII letters and digits followed by a hash, so that
// different hosts get different names.
func nodeNameOf(host string) string {
	label, _, _ := strings.Cut(host, ".")
	if name := strings.ToLower(label); identity.ValidName(name) == nil {
		return name
	}
	unaccented := strings.Map(func(r rune) rune {
		if unicode.Is(unicode.Mn, r) {
			return -1
		}
		return unicode.ToLower(r)
	}, norm.NFKD.String(label))
	stem := strings.Join(strings.FieldsFunc(unaccented, func(r rune) bool { return (r < 'a' || r > 'z') && (r < '0' || r > '9') }), "-")
	stem = strings.TrimRight(stem[:min(len(stem), maxNameStem)], "-")
	sum := sha256.Sum256([]byte(label))
	return fmt.Sprintf("%s-%x", cmp.Or(stem, "node"), sum[:3])
}

// HostName returns the host name as valid, printable UTF-8, or "" if it is unknown.
func HostName() string {
	host, _ := os.Hostname() //nolint:errcheck // callers fall back on the address
	return naming.Printable(host)
}

// NodeName returns the default node name of this machine, derived from its host name.
func NodeName() (string, error) {
	host, err := os.Hostname()
	if err != nil {
		return "", fmt.Errorf("read this machine's host name: %w; set a name with --name", err)
	}
	return nodeNameOf(host), nil
}
