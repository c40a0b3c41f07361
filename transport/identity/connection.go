// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json/v2"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"strings"
)

const (
	// MaxConnectionBytes is the maximum length of a connection line.
	MaxConnectionBytes = 16 << 10
	// WebHost is a DNS name that every coordinator's certificate carries, independent of its addresses.
	// Clients of the HTTPS endpoint verify it.
	WebHost = "coordinator.distorch"

	connectionPrefix  = "distorch1."
	clientSecretBytes = 32
	maxSecretLen      = 128
)

// ErrConnectionMalformed is wrapped by every error of ParseConnection.
var ErrConnectionMalformed = errors.New("connection line is malformed; copy the whole line that `distorch token create --client` printed")

// Connection holds the settings that a client of the HTTPS endpoint needs: the addresses, the CA to trust and
// a secret. It is valid until it expires or is revoked. It must not be logged.
type Connection struct {
	Addresses []string          // host:port of coordinators
	CA        *x509.Certificate // the cluster's CA; the server's name is WebHost
	Secret    string
}

// NewConnection generates a client secret for the credentials' cluster. It becomes valid when the store has
// its SecretHash.
func (c *Credentials) NewConnection(addresses []string) (Connection, error) {
	var secret [clientSecretBytes]byte
	if _, err := rand.Read(secret[:]); err != nil {
		return Connection{}, fmt.Errorf("generate a client secret: %w", err)
	}
	n := Connection{Addresses: addresses, CA: c.ca, Secret: base64.RawURLEncoding.EncodeToString(secret[:])}
	return n, n.validate()
}

// SecretHash returns the hash that the store keeps of a client's secret. It takes the secret as it appears in
// the HTTP header.
func SecretHash(secret string) [sha256.Size]byte { return sha256.Sum256([]byte(secret)) }

// LogValue keeps the secret out of logs.
func (n Connection) LogValue() slog.Value { return slog.StringValue(n.String()) }

// String describes the connection without its secret.
func (n Connection) String() string { return "connection to " + strings.Join(n.Addresses, ", ") }

type connectionJSON struct {
	Addresses []string `json:"a"`
	CA        string   `json:"ca"`
	Secret    string   `json:"t"`
}

// Text returns the connection line for a client. It contains the secret.
func (n Connection) Text() (string, error) {
	if err := n.validate(); err != nil {
		return "", err
	}
	body, err := json.Marshal(connectionJSON{Addresses: n.Addresses, CA: string(encodeCertificates(n.CA)), Secret: n.Secret})
	if err != nil {
		return "", fmt.Errorf("encode a connection: %w", err)
	}
	return connectionPrefix + base64.RawURLEncoding.EncodeToString(body), nil
}

// ParseConnection parses a connection line. It ignores surrounding white space.
func ParseConnection(text string) (Connection, error) {
	if len(text) > MaxConnectionBytes {
		return Connection{}, fmt.Errorf("%w: %d bytes, at most %d", ErrConnectionMalformed, len(text), MaxConnectionBytes)
	}
	body, ok := strings.CutPrefix(strings.TrimSpace(text), connectionPrefix)
	if !ok {
		return Connection{}, fmt.Errorf("%w: it does not begin with %q", ErrConnectionMalformed, connectionPrefix)
	}
	raw, err := base64.RawURLEncoding.Strict().DecodeString(body)
	if err != nil || strings.ContainsAny(body, "\r\n") {
		return Connection{}, fmt.Errorf("%w: a character is missing or wrong", ErrConnectionMalformed)
	}
	var j connectionJSON
	if err := json.Unmarshal(raw, &j, json.RejectUnknownMembers(true)); err != nil {
		return Connection{}, fmt.Errorf("%w: its fields cannot be read", ErrConnectionMalformed)
	}
	block, rest := pem.Decode([]byte(j.CA))
	if block == nil || block.Type != "CERTIFICATE" || len(strings.TrimSpace(string(rest))) > 0 {
		return Connection{}, fmt.Errorf("%w: its CA is not one certificate", ErrConnectionMalformed)
	}
	ca, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return Connection{}, fmt.Errorf("%w: CA: %w", ErrConnectionMalformed, err)
	}
	n := Connection{Addresses: j.Addresses, CA: ca, Secret: j.Secret}
	if err := n.validate(); err != nil {
		return Connection{}, fmt.Errorf("%w: %w", ErrConnectionMalformed, err)
	}
	return n, nil
}

func (n Connection) validate() error {
	if err := validAddresses(n.Addresses); err != nil {
		return err
	}
	if n.CA == nil || !n.CA.IsCA {
		return errors.New("its CA certificate is invalid")
	}
	if n.Secret == "" || len(n.Secret) > maxSecretLen || strings.Trim(n.Secret, "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_") != "" {
		return errors.New("its secret is invalid")
	}
	return nil
}
