// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base32"
	"encoding/hex"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
)

// Role determines the permissions of a certificate's holder.
type Role string

// The roles.
const (
	RoleCoordinator Role = "coordinator"
	RoleAgent       Role = "agent"
	RoleOperator    Role = "operator" // the command line
	RoleClient      Role = "client"   // may only call the endpoint
	RoleEtcd        Role = "etcd"
)

const (
	uriScheme = "distorch"
	// serverName is in every server certificate, so that the standard host name verification passes. The
	// server's real identity is in the URI.
	serverName    = "distorch.internal"
	maxNameLen    = 253 // the limit for node names in Kubernetes
	keyHashPrefix = "sha256:"
)

// ErrNoIdentity is returned for a connection whose peer has no valid distorch certificate.
var ErrNoIdentity = errors.New("peer has no distorch identity")

// Peer is the verified other end of a connection.
type Peer struct {
	Cluster string
	Role    Role
	ID      string // derived from the public key; for an agent, its node id
	Name    string // for users; the coordinator keeps agents' names unique
	KeyHash string // sha256:<hex> of the public key's SPKI
}

// String formats the peer for logs and errors, as in "agent pc2 (n-4kq7…)".
func (p Peer) String() string { return fmt.Sprintf("%s %s (%s)", p.Role, p.Name, p.ID) }

// PeerFrom returns the identity of the other end of a connection. The handshake must have verified its certificate.
func PeerFrom(state tls.ConnectionState) (Peer, error) {
	if len(state.VerifiedChains) == 0 || len(state.VerifiedChains[0]) == 0 {
		return Peer{}, fmt.Errorf("%w: it sent no certificate that was verified", ErrNoIdentity)
	}
	return peerOf(state.VerifiedChains[0][0])
}

func peerOf(cert *x509.Certificate) (Peer, error) {
	if len(cert.URIs) != 1 {
		return Peer{}, fmt.Errorf("%w: certificate %q has %d URIs, want one", ErrNoIdentity, cert.Subject.CommonName, len(cert.URIs))
	}
	u := cert.URIs[0]
	parts := strings.Split(u.Path, "/")
	if u.Scheme != uriScheme || len(parts) != 3 || parts[0] != "" || u.RawQuery != "" || u.Fragment != "" || u.User != nil {
		return Peer{}, fmt.Errorf("%w: certificate has the URI %q, want %s://<cluster>/<role>/<id>", ErrNoIdentity, u, uriScheme)
	}
	p := Peer{Cluster: u.Host, Role: Role(parts[1]), ID: parts[2], Name: cert.Subject.CommonName, KeyHash: KeyHash(cert)}
	if !p.Role.isKnown() {
		return Peer{}, fmt.Errorf("%w: certificate has the role %q, which this build does not know", ErrNoIdentity, p.Role)
	}
	if want := idOf(cert.RawSubjectPublicKeyInfo); p.ID != want {
		return Peer{}, fmt.Errorf("%w: certificate names %q, its key is %q", ErrNoIdentity, p.ID, want)
	}
	if err := ValidName(p.Name); err != nil {
		return Peer{}, fmt.Errorf("%w: %w", ErrNoIdentity, err)
	}
	return p, nil
}

func (r Role) isKnown() bool {
	return slices.Contains([]Role{RoleCoordinator, RoleAgent, RoleOperator, RoleClient, RoleEtcd}, r)
}

// canServe reports whether the role's certificate is valid for a TLS server.
func (r Role) canServe() bool {
	return r == RoleCoordinator || r == RoleAgent || r == RoleEtcd
}

func uriOf(cluster string, role Role, id string) *url.URL {
	return &url.URL{Scheme: uriScheme, Host: cluster, Path: "/" + string(role) + "/" + id}
}

// idOf derives an id from a public key, so only the holder of the private key can prove that id.
func idOf(spki []byte) string {
	sum := sha256.Sum256(spki)
	return idOfHash(sum[:])
}

func idOfHash(sum []byte) string {
	return "n-" + strings.ToLower(base32.StdEncoding.EncodeToString(sum[:10]))
}

// NodeIDOf returns the id that belongs to a KeyHash.
func NodeIDOf(keyHash string) (string, error) {
	digits, ok := strings.CutPrefix(keyHash, keyHashPrefix)
	sum, err := hex.DecodeString(digits)
	if !ok || err != nil || len(sum) != sha256.Size {
		return "", fmt.Errorf("key hash %.80q is not %s and 64 hexadecimal digits", keyHash, keyHashPrefix)
	}
	return idOfHash(sum), nil
}

// ValidName checks the name of a node or another holder of a certificate: 1 to
// 253 letters, digits, dots, hyphens and underscores, a letter or digit first.
func ValidName(name string) error {
	if name == "" || len(name) > maxNameLen {
		return fmt.Errorf("name %.80q has %d characters; use 1 to %d", name, len(name), maxNameLen)
	}
	for i := range len(name) {
		c := name[i]
		alnum := 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9'
		if !alnum && (i == 0 || !strings.ContainsRune("._-", rune(c))) {
			return fmt.Errorf("name %q: use letters, digits, '.', '-' and '_', a letter or digit first", name)
		}
	}
	return nil
}

// KeyHash returns the fingerprint of a certificate's public key: sha256:<hex of the SPKI's hash>.
func KeyHash(cert *x509.Certificate) string { return keyHashOf(cert.RawSubjectPublicKeyInfo) }

func keyHashOf(spki []byte) string {
	sum := sha256.Sum256(spki)
	return keyHashPrefix + hex.EncodeToString(sum[:])
}

func spkiHash(cert *x509.Certificate) [sha256.Size]byte {
	return sha256.Sum256(cert.RawSubjectPublicKeyInfo)
}
