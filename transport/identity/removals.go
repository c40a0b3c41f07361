// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"crypto/hmac"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
)

// removalsFile holds the removal records with their proofs, from which a node restores the removals that the
// cluster's state has lost.
const removalsFile = "removals.pb"

// RemovalKey returns the key that authenticates removal records. It is derived from the CA's
// private key, so all coordinators and their backups have it, and no node does.
func (ca *CA) RemovalKey() ([]byte, error) {
	secret, err := x509.MarshalPKCS8PrivateKey(ca.key)
	if err != nil {
		return nil, fmt.Errorf("derive the removal key: %w", err)
	}
	mac := hmac.New(sha256.New, secret)
	_, _ = mac.Write([]byte("distorch removal key 1")) // writing to a hash never fails
	return mac.Sum(nil), nil
}

// Removals returns the records that SaveRemovals stored, or nil if there is no such file.
func (d Dir) Removals() ([]byte, error) {
	raw, err := d.read(removalsFile, false)
	if errors.Is(err, ErrNotJoined) {
		return nil, nil
	}
	return raw, err
}

// SaveRemovals stores the encoded removal records for the next start.
func (d Dir) SaveRemovals(raw []byte) error { return d.write(removalsFile, raw) }
