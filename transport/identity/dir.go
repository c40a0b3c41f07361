// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"
	"time"

	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// Slot names one identity of a data directory: <slot>.key and <slot>.crt.
type Slot string

// The slots. A machine that runs `distorch up` has all of them.
const (
	SlotNode        Slot = "node"
	SlotCoordinator Slot = "coordinator"
	SlotEtcd        Slot = "etcd"
	SlotOperator    Slot = "operator"
)

const (
	caKeyFile     = "ca.key"
	caCertFile    = "ca.crt"
	clusterFile   = "cluster.json"
	gossipFile    = "gossip.key"
	gossipBytes   = 32
	maxFileBytes  = 1 << 20
	maxEndpoints  = 64
	renewBefore   = 365 * 24 * time.Hour
	directoryMode = 0o700
)

// ErrNotJoined is returned for a data directory that belongs to no cluster yet.
var ErrNotJoined = errors.New("this machine has not joined a cluster; join one with a token, or create one with `distorch up`")

// Cluster holds the cluster's id and endpoints, as a member stores them in cluster.json.
type Cluster struct {
	ID           string   `json:"cluster"`
	Etcd         []string `json:"etcd"`         // URLs
	Coordinators []string `json:"coordinators"` // host:port
}

func (c Cluster) validate() error {
	if err := validCluster(c.ID); err != nil {
		return err
	}
	if len(c.Etcd) > maxEndpoints || len(c.Coordinators) > maxEndpoints {
		return fmt.Errorf("%d etcd endpoints and %d coordinators, at most %d of each", len(c.Etcd), len(c.Coordinators), maxEndpoints)
	}
	for _, e := range append(slices.Clone(c.Etcd), c.Coordinators...) {
		if len(e) > 2*maxAddressLen {
			return fmt.Errorf("endpoint of %d characters is too long", len(e))
		}
	}
	return nil
}

// Dir is a data directory. It holds ca.crt, gossip.key, cluster.json, one key and certificate per slot, and
// on a coordinator ca.key. Files are written atomically, and only their owner can read them. On Windows the
// directory's access list applies instead. cluster.json is written last, so its presence means that the other
// files are complete.
type Dir struct{ path string }

// OpenDir returns the data directory at path, and creates it if necessary. It refuses a directory with a
// higher storage version.
func OpenDir(path string) (Dir, error) {
	if err := os.MkdirAll(path, directoryMode); err != nil {
		return Dir{}, fmt.Errorf("data directory: %w", err)
	}
	abs, err := filepath.Abs(path)
	if err != nil {
		return Dir{}, fmt.Errorf("data directory %s: %w", path, err)
	}
	// A daemon's start reports a damaged record. A restore must be able to replace it.
	_, err = storageversion.ReadDir(abs)
	if _, isTooNew := errors.AsType[*storageversion.TooNewError](err); isTooNew {
		return Dir{}, err
	}
	return Dir{path: abs}, nil
}

// Path returns the directory.
func (d Dir) Path() string { return d.path }

// KeyFile returns the path of a slot's private key, for programs that take paths, such as etcd.
func (d Dir) KeyFile(s Slot) string { return d.file(string(s) + ".key") }

// CertFile returns the path of a slot's certificate.
func (d Dir) CertFile(s Slot) string { return d.file(string(s) + ".crt") }

// CAFile returns the path of the CA's certificate.
func (d Dir) CAFile() string { return d.file(caCertFile) }

func (d Dir) file(name string) string { return filepath.Join(d.path, name) }

// Cluster reads cluster.json. It returns ErrNotJoined if there is none.
func (d Dir) Cluster() (Cluster, error) {
	raw, err := d.read(clusterFile, false)
	if err != nil {
		return Cluster{}, err
	}
	var c Cluster
	if err := json.Unmarshal(raw, &c); err != nil {
		return Cluster{}, fmt.Errorf("read %s: %w", d.file(clusterFile), err)
	}
	if err := c.validate(); err != nil {
		return Cluster{}, fmt.Errorf("read %s: %w", d.file(clusterFile), err)
	}
	return c, nil
}

// SaveCluster replaces cluster.json.
func (d Dir) SaveCluster(c Cluster) error {
	if err := c.validate(); err != nil {
		return fmt.Errorf("write %s: %w", d.file(clusterFile), err)
	}
	raw, err := json.Marshal(c, jsontext.Multiline(true))
	if err != nil {
		return fmt.Errorf("write %s: %w", d.file(clusterFile), err)
	}
	return d.write(clusterFile, append(raw, '\n'))
}

// GossipKey returns the cluster's 32-byte gossip key.
func (d Dir) GossipKey() ([]byte, error) {
	key, err := d.read(gossipFile, true)
	if err != nil {
		return nil, err
	}
	if len(key) != gossipBytes {
		return nil, fmt.Errorf("read %s: %d bytes, want %d", d.file(gossipFile), len(key), gossipBytes)
	}
	return key, nil
}

// Load returns the identity in a slot. It returns ErrNotJoined if the slot is empty.
func (d Dir) Load(s Slot) (*Credentials, error) {
	rawKey, err := d.read(string(s)+".key", true)
	if err != nil {
		return nil, err
	}
	key, err := decodeKey(rawKey)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", d.KeyFile(s), err)
	}
	cert, err := d.readCertificate(string(s) + ".crt")
	if err != nil {
		return nil, err
	}
	ca, err := d.readCertificate(caCertFile)
	if err != nil {
		return nil, err
	}
	c, err := newCredentials(key, cert, ca)
	if err != nil {
		return nil, fmt.Errorf("identity %s in %s: %w", s, d.path, err)
	}
	return c, nil
}

// noAuthorityError reports a directory without the CA's key. It matches ErrNotJoined, but has advice for a
// machine that has joined as a node.
type noAuthorityError struct{ dir string }

func (e *noAuthorityError) Error() string {
	return fmt.Sprintf("%s has no %s: this machine has joined another machine's cluster; run it with `distorch agent`, or use another --data-dir to create a new cluster", e.dir, caKeyFile)
}

func (e *noAuthorityError) Is(target error) bool { return target == ErrNotJoined }

// CA returns the certificate authority of a coordinator's directory. It returns ErrNotJoined for a node's directory.
func (d Dir) CA() (*CA, error) {
	rawKey, err := d.read(caKeyFile, true)
	if errors.Is(err, ErrNotJoined) {
		return nil, &noAuthorityError{d.path}
	}
	if err != nil {
		return nil, err
	}
	key, err := decodeKey(rawKey)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", d.file(caKeyFile), err)
	}
	cert, err := d.readCertificate(caCertFile)
	if err != nil {
		return nil, err
	}
	ca := &CA{cluster: clusterOf(cert), cert: cert, key: key}
	if err := ca.check(); err != nil {
		return nil, fmt.Errorf("%s and %s in %s: %w", caKeyFile, caCertFile, d.path, err)
	}
	return ca, nil
}

// InitCluster creates a cluster in an empty directory, or returns the CA of the existing one. A directory
// that joined another machine's cluster is refused.
func (d Dir) InitCluster(now time.Time) (*CA, error) {
	c, err := d.Cluster()
	if err == nil {
		ca, err := d.CA()
		if errors.Is(err, ErrNotJoined) {
			return nil, fmt.Errorf("this machine is a node of cluster %s, whose coordinator is another machine; to create a new cluster, run `distorch leave` first, or use another --data-dir than %s", c.ID, d.path)
		}
		return ca, err
	}
	if !errors.Is(err, ErrNotJoined) {
		return nil, err
	}
	// Files left by an interrupted attempt can be overwritten: without cluster.json, they were never used.
	ca, err := NewCA(now)
	if err != nil {
		return nil, err
	}
	key, err := encodeKey(ca.key)
	if err != nil {
		return nil, err
	}
	gossip := make([]byte, gossipBytes)
	if _, err := rand.Read(gossip); err != nil {
		return nil, fmt.Errorf("generate a gossip key: %w", err)
	}
	if err := d.write(caKeyFile, key); err != nil {
		return nil, err
	}
	if err := d.write(caCertFile, encodeCertificates(ca.cert)); err != nil {
		return nil, err
	}
	if err := d.write(gossipFile, gossip); err != nil {
		return nil, err
	}
	return ca, d.SaveCluster(Cluster{ID: ca.cluster})
}

// Ensure returns the slot's identity. It issues a new certificate if the current one is missing, is from
// another CA, does not match the subject, is not valid yet, or expires within a year. The key is kept.
func (d Dir) Ensure(ca *CA, s Slot, subject Subject, now time.Time) (*Credentials, error) {
	c, err := d.Load(s)
	if err == nil && c.ca.Equal(ca.cert) && c.peer.Role == subject.Role && c.peer.Name == subject.Name &&
		coversHosts(c.cert.Load(), subject.Hosts) && c.NotAfter().Sub(now) > renewBefore && !c.isPremature(now) {
		return c, nil
	}
	key, err := d.ensureKey(s)
	if err != nil {
		return nil, err
	}
	cert, err := ca.Sign(key.Public(), subject, now)
	if err != nil {
		return nil, err
	}
	if err := d.write(string(s)+".crt", encodeCertificates(cert)); err != nil {
		return nil, err
	}
	return newCredentials(key, cert, ca.cert)
}

// ensureKey returns the slot's private key, and generates it if there is none.
func (d Dir) ensureKey(s Slot) (crypto.Signer, error) {
	raw, err := d.read(string(s)+".key", true)
	if err == nil {
		key, err := decodeKey(raw)
		if err != nil {
			return nil, fmt.Errorf("read %s: %w", d.KeyFile(s), err)
		}
		return key, nil
	}
	if !errors.Is(err, ErrNotJoined) {
		return nil, err
	}
	key, err := NewKey()
	if err != nil {
		return nil, err
	}
	text, err := encodeKey(key)
	if err != nil {
		return nil, err
	}
	return key, d.write(string(s)+".key", text)
}

// saveJoined stores the results of a join for a slot whose key already exists.
func (d Dir) saveJoined(s Slot, cert, ca *x509.Certificate, gossip []byte, c Cluster) error {
	if err := d.write(caCertFile, encodeCertificates(ca)); err != nil {
		return err
	}
	if err := d.write(string(s)+".crt", encodeCertificates(cert)); err != nil {
		return err
	}
	if len(gossip) > 0 { // an operator gets no gossip key
		if err := d.write(gossipFile, gossip); err != nil {
			return err
		}
	}
	return d.SaveCluster(c)
}

func coversHosts(cert *x509.Certificate, hosts []string) bool {
	for _, h := range hosts {
		if ip := net.ParseIP(h); ip != nil {
			if !slices.ContainsFunc(cert.IPAddresses, ip.Equal) {
				return false
			}
		} else if h != "" && !slices.Contains(cert.DNSNames, h) {
			return false
		}
	}
	return true
}

func (d Dir) readCertificate(name string) (*x509.Certificate, error) {
	raw, err := d.read(name, false)
	if err != nil {
		return nil, err
	}
	certs, err := decodeCertificates(raw, 1)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", d.file(name), err)
	}
	return certs[0], nil
}

func (d Dir) read(name string, secret bool) ([]byte, error) {
	path := d.file(name)
	f, err := wholefile.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s: %w", path, ErrNotJoined)
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if secret && runtime.GOOS != "windows" && info.Mode().Perm()&0o077 != 0 && !isPodSecret(info) {
		return nil, fmt.Errorf("%s may be read by others (mode %04o); run chmod 600 on it", path, info.Mode().Perm())
	}
	raw, err := io.ReadAll(io.LimitReader(f, maxFileBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	if len(raw) > maxFileBytes {
		return nil, fmt.Errorf("read %s: larger than %d bytes", path, maxFileBytes)
	}
	return raw, nil
}

// explainWriteError adds the path to a write error, and advice if the disk is read-only or full.
func explainWriteError(path string, err error) error {
	err = fmt.Errorf("write %s: %w", path, err)
	switch {
	case oserror.Is(err, syscall.EROFS):
		return fmt.Errorf("%w; make its disk writable, or use another --data-dir", err)
	case oserror.Is(err, syscall.ENOSPC):
		return fmt.Errorf("%w; free some space, or use another --data-dir", err)
	}
	return err
}

// write replaces a file atomically: a crash or a full disk leaves the old one.
func (d Dir) write(name string, content []byte) error {
	err := wholefile.Bytes(d.file(name), wholefile.Private, content)
	if err == nil {
		err = syncDir(d.path)
	}
	if err != nil {
		return explainWriteError(d.file(name), err)
	}
	return nil
}
