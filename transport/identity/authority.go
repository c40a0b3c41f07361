// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"crypto"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"time"
)

// authorityNames are the accepted names of a CA's certificate and key files: distorch's own, and those of a
// Secret of type kubernetes.io/tls.
var authorityNames = [][2]string{{caCertFile, caKeyFile}, {"tls.crt", "tls.key"}}

// gossipPurpose is the HKDF label that separates the gossip key from other keys derived from the CA's key.
const gossipPurpose = "distorch gossip"

// NewAuthority creates a CA and returns the files that UseAuthority reads, by file name.
func NewAuthority(now time.Time) (map[string][]byte, error) {
	ca, err := NewCA(now)
	if err != nil {
		return nil, err
	}
	key, err := encodeKey(ca.key)
	return map[string][]byte{caCertFile: encodeCertificates(ca.cert), caKeyFile: key}, err
}

// UseAuthority installs the CA from a folder in this data directory. Several coordinators may use the same
// folder. A directory that already has this CA's key gets the current certificate. A directory of another
// cluster is refused.
func (d Dir) UseAuthority(folder string, now time.Time) error {
	from := Dir{path: folder}
	if _, err := os.Stat(folder); err != nil {
		return fmt.Errorf("the cluster's CA: %w", err)
	}
	ca, key, err := readAuthority(func(name string, secret bool) ([]byte, error) { return from.read(name, secret) })
	if err != nil {
		return fmt.Errorf("the cluster's CA: %s %w", folder, err)
	}
	if now.After(ca.cert.NotAfter) {
		return fmt.Errorf("the CA in %s expired on %s; renew it with the same key", folder, ca.cert.NotAfter.Format(time.DateOnly))
	}
	known, err := d.Cluster()
	if err != nil && !errors.Is(err, ErrNotJoined) {
		return err
	}
	hasCluster := err == nil
	if hasCluster {
		old, err := d.readCertificate(caCertFile)
		if err != nil {
			return err
		}
		if spkiHash(old) != spkiHash(ca.cert) {
			return fmt.Errorf("%s has a different CA (cluster %s) from %s (cluster %s): restore the cluster's original CA, or use another --data-dir", folder, ca.cluster, d.path, known.ID)
		}
		if old.Equal(ca.cert) {
			return nil
		}
	}
	if err := d.write(caKeyFile, key); err != nil {
		return err
	}
	if err := d.write(caCertFile, encodeCertificates(ca.cert)); err != nil {
		return err
	}
	if hasCluster {
		return nil
	}
	gossip, err := hkdf.Key(sha256.New, key, nil, gossipPurpose, gossipBytes)
	if err != nil {
		return fmt.Errorf("derive a gossip key: %w", err)
	}
	if err := d.write(gossipFile, gossip); err != nil {
		return err
	}
	return d.SaveCluster(Cluster{ID: ca.cluster})
}

// AuthorityCertificate validates the files of a CA folder, given by file name, and returns the CA's
// certificate as PEM.
func AuthorityCertificate(files map[string][]byte) ([]byte, error) {
	ca, _, err := readAuthority(func(name string, _ bool) ([]byte, error) {
		if text, ok := files[name]; ok {
			return text, nil
		}
		return nil, ErrNotJoined
	})
	if err != nil {
		return nil, err
	}
	return encodeCertificates(ca.cert), nil
}

// readAuthority returns the CA of a folder, and its key in distorch's own encoding.
func readAuthority(read func(name string, secret bool) ([]byte, error)) (*CA, []byte, error) {
	for _, names := range authorityNames {
		text, err := read(names[1], true)
		if errors.Is(err, ErrNotJoined) {
			continue
		}
		if err != nil {
			return nil, nil, fmt.Errorf("cannot be used: %w", err)
		}
		key, err := decodeKey(text)
		if err != nil {
			return nil, nil, fmt.Errorf("has a %s that cannot be read: %w", names[1], err)
		}
		if text, err = read(names[0], false); errors.Is(err, ErrNotJoined) {
			return nil, nil, fmt.Errorf("has %s and no %s", names[1], names[0])
		} else if err != nil {
			return nil, nil, fmt.Errorf("cannot be used: %w", err)
		}
		cert, err := parseAuthority(text)
		if err != nil {
			return nil, nil, fmt.Errorf("has a %s that cannot be read: %w", names[0], err)
		}
		ca := &CA{cluster: clusterOf(cert), cert: cert, key: key}
		if err := ca.check(); err != nil {
			return nil, nil, fmt.Errorf("has an unusable %s and %s: %w", names[0], names[1], err)
		}
		text, err = encodeKey(key)
		return ca, text, err
	}
	return nil, nil, fmt.Errorf("has no CA: it needs %s and %s, or tls.crt and tls.key", caCertFile, caKeyFile)
}

// parseAuthority returns the first certificate of a PEM text. The certificates of its issuers may follow.
func parseAuthority(text []byte) (*x509.Certificate, error) {
	block, _ := pem.Decode(text)
	if block == nil || block.Type != "CERTIFICATE" {
		return nil, errors.New("no PEM certificate found")
	}
	return x509.ParseCertificate(block.Bytes)
}

// check returns an error if the CA cannot sign certificates.
func (ca *CA) check() error {
	public, ok := ca.key.Public().(interface{ Equal(x crypto.PublicKey) bool })
	switch {
	case !ok || !public.Equal(ca.cert.PublicKey):
		return errors.New("the key does not match the certificate")
	case !ca.cert.IsCA:
		return errors.New("the certificate is not a CA certificate; create one with isCA: true")
	case ca.cert.KeyUsage != 0 && ca.cert.KeyUsage&x509.KeyUsageCertSign == 0:
		return errors.New("the certificate may not sign others (its key usage lacks cert sign)")
	}
	return nil
}
