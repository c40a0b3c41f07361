// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/hex"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/distorch/distorch/internal/base/network"
)

// The join protocol runs over TLS with ALPNJoin. It has one request and one answer, each a big-endian uint32
// length followed by JSON. Then the connection is closed. The client has no certificate. It verifies the
// server against the token's CA hash before it sends the secret.
const (
	maxRequestBytes = 16 << 10
	maxAnswerBytes  = 64 << 10
	joinTimeout     = 15 * time.Second
)

type joinRequest struct {
	Cluster string `json:"cluster"`
	TokenID string `json:"token"`
	Secret  []byte `json:"secret"`
	Name    string `json:"name"`
	CSR     []byte `json:"csr"`            // DER; only its key and signature are used
	Role    Role   `json:"role,omitempty"` // coordinator, operator; empty: agent
	// Account is the token of a pod's service account. It replaces TokenID and Secret.
	Account string `json:"account,omitempty"`
}

type joinAnswer struct {
	Certificate  []byte   `json:"certificate,omitempty"` // DER
	Cluster      *Cluster `json:"cluster,omitempty"`
	GossipKey    []byte   `json:"gossip_key,omitempty"`
	CAKey        []byte   `json:"ca_key,omitempty"` // PEM; for a coordinator
	Error        joinCode `json:"error,omitempty"`
	Message      string   `json:"message,omitempty"`
	HolderKey    string   `json:"holder_key,omitempty"`
	HolderOfName string   `json:"holder_of_name,omitempty"`
}

// joinCode is the error code in a joinAnswer.
type joinCode string

const (
	codeUnknown      joinCode = "unknown"
	codeExpired      joinCode = "expired"
	codeUsed         joinCode = "used"
	codeOtherCluster joinCode = "other_cluster"
	codeNameTaken    joinCode = "name_taken"
	codeRefused      joinCode = "refused"
	codeInternal     joinCode = "internal"
	codeLater        joinCode = "later" // a retry may succeed
)

// JoinError is a refused join that has no more specific error.
type JoinError struct {
	Message    string
	Later      bool // a retry may succeed
	Here       bool // this machine refused, without asking a coordinator
	isInternal bool // the coordinator could not check the credentials
}

func (e *JoinError) Error() string {
	if e.Here {
		return e.Message
	}
	return "the coordinator refused: " + e.Message
}

func (a joinAnswer) err() error {
	switch a.Error {
	case "":
		return nil
	case codeUnknown:
		return ErrTokenUnknown
	case codeExpired:
		return ErrTokenExpired
	case codeUsed:
		return ErrTokenUsed
	case codeOtherCluster:
		return ErrTokenOtherCluster
	case codeNameTaken:
		return &NameTakenError{Name: a.HolderOfName, KeyHash: a.HolderKey}
	default:
		return &JoinError{Message: a.Message, Later: a.Error == codeInternal || a.Error == codeLater, isInternal: a.Error == codeInternal}
	}
}

func writeFrame(w io.Writer, v any, limit int) error {
	body, err := json.Marshal(v)
	if err != nil {
		return err
	}
	if len(body) > limit {
		return fmt.Errorf("message has %d bytes, at most %d", len(body), limit)
	}
	frame := binary.BigEndian.AppendUint32(make([]byte, 0, 4+len(body)), uint32(len(body)))
	_, err = w.Write(append(frame, body...))
	return err
}

func readFrame(r io.Reader, v any, limit uint32) error {
	var head [4]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return err
	}
	n := binary.BigEndian.Uint32(head[:])
	if n > limit {
		return fmt.Errorf("message has %d bytes, at most %d", n, limit)
	}
	body := make([]byte, n)
	if _, err := io.ReadFull(r, body); err != nil {
		return err
	}
	return json.Unmarshal(body, v)
}

// Join obtains an identity for this machine. It generates the slot's key if there is none, presents the token
// to the first reachable coordinator, and stores the certificate and the cluster's files. A join that was
// interrupted after the coordinator's answer may be repeated with the same token.
func Join(ctx context.Context, dir Dir, slot Slot, token Token, name string) (*Credentials, error) {
	return join(ctx, dir, slot, "", joinCredential{Token: token}, name)
}

// JoinCoordinator is Join for an additional coordinator, which also receives the CA's key. It needs a
// coordinator token.
func JoinCoordinator(ctx context.Context, dir Dir, token Token, name string) (*Credentials, error) {
	return join(ctx, dir, SlotCoordinator, RoleCoordinator, joinCredential{Token: token}, name)
}

// joinCredential is a join token, or a service account's token together with the addresses and the CA's hash.
type joinCredential struct {
	Token
	account string
}

func join(ctx context.Context, dir Dir, slot Slot, role Role, token joinCredential, name string) (*Credentials, error) {
	if err := ValidName(name); err != nil && (name != "" || token.account == "") {
		return nil, err
	}
	if c, err := dir.Cluster(); err == nil && c.ID != token.Cluster {
		return nil, fmt.Errorf("%w: this directory (%s) belongs to cluster %s, the token to %s; run `distorch leave` here first, or use another --data-dir",
			ErrTokenOtherCluster, dir.Path(), c.ID, token.Cluster)
	}
	key, err := dir.ensureKey(slot)
	if err != nil {
		return nil, err
	}
	csr, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key)
	if err != nil {
		return nil, fmt.Errorf("make a certificate request: %w", err)
	}
	request := joinRequest{Cluster: token.Cluster, TokenID: token.ID, Secret: token.Secret[:], Name: name, CSR: csr, Role: role, Account: token.account}

	var failures []error
	for _, address := range token.Addresses {
		answer, ca, err := requestJoin(ctx, address, token.Token, request)
		if err != nil {
			failures = append(failures, fmt.Errorf("join at %s: %w", address, err))
			continue
		}
		if err := answer.err(); err != nil {
			return nil, fmt.Errorf("join at %s: %w", address, err)
		}
		return acceptAnswer(dir, slot, cmp.Or(role, RoleAgent), answer, ca, token.Cluster)
	}
	return nil, errors.Join(failures...)
}

// acceptAnswer validates the coordinator's answer and stores its contents.
func acceptAnswer(dir Dir, slot Slot, role Role, answer joinAnswer, ca *x509.Certificate, cluster string) (*Credentials, error) {
	key, err := dir.ensureKey(slot)
	if err != nil {
		return nil, err
	}
	cert, err := x509.ParseCertificate(answer.Certificate)
	if err != nil {
		return nil, fmt.Errorf("the coordinator's answer has no certificate: %w", err)
	}
	c, err := newCredentials(key, cert, ca)
	if err != nil {
		return nil, fmt.Errorf("the coordinator's certificate: %w", err)
	}
	if answer.Cluster == nil || answer.Cluster.ID != cluster || role != RoleOperator && len(answer.GossipKey) != gossipBytes {
		return nil, errors.New("the coordinator's answer is incomplete; it may be of another version")
	}
	if c.peer.Role != role {
		return nil, fmt.Errorf("the coordinator admitted this machine as %s, not as %s: upgrade that coordinator to this version, then use a new token", c.peer.Role, role)
	}
	if role == RoleCoordinator {
		if _, err := decodeKey(answer.CAKey); err != nil {
			return nil, fmt.Errorf("the coordinator's answer has no certificate authority: %w", err)
		}
		if err := dir.write(caKeyFile, answer.CAKey); err != nil {
			return nil, err
		}
	}
	return c, dir.saveJoined(slot, cert, ca, answer.GossipKey, *answer.Cluster)
}

func requestJoin(ctx context.Context, address string, token Token, request joinRequest) (joinAnswer, *x509.Certificate, error) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	var ca *x509.Certificate
	raw, err := network.DialTLS(ctx, address, &tls.Config{
		MinVersion: tls.VersionTLS13,
		NextProtos: []string{ALPNJoin},
		// Only the hash of the CA is known yet. VerifyConnection does the standard verification against the
		// certificate with that hash.
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) (err error) {
			ca, err = verifyPinned(state, token)
			return err
		},
	})
	if err != nil {
		return joinAnswer{}, nil, err
	}
	defer raw.Close()
	stop := context.AfterFunc(ctx, func() { _ = raw.SetDeadline(time.Unix(1, 0)) })
	defer stop()
	if raw.ConnectionState().NegotiatedProtocol != ALPNJoin {
		return joinAnswer{}, nil, errors.New("the server does not accept join requests; use a coordinator's address")
	}
	var answer joinAnswer
	if err := writeFrame(raw, request, maxRequestBytes); err != nil {
		return joinAnswer{}, nil, fmt.Errorf("send the request: %w", err)
	}
	if err := readFrame(raw, &answer, maxAnswerBytes); err != nil {
		return joinAnswer{}, nil, fmt.Errorf("no answer: %w", errors.Join(err, context.Cause(ctx)))
	}
	return answer, ca, nil
}

// verifyPinned returns the CA if the server's chain ends in the pinned CA, and its certificate is that of a
// coordinator of the token's cluster.
func verifyPinned(state tls.ConnectionState, token Token) (*x509.Certificate, error) {
	certs := state.PeerCertificates
	if len(certs) < 2 {
		return nil, fmt.Errorf("%w: the server sent no CA certificate", ErrTokenOtherCluster)
	}
	ca := certs[len(certs)-1]
	if spkiHash(ca) != token.CAHash {
		return nil, fmt.Errorf("%w: the coordinator that answers here has the CA key %s, the token's has %s%s; if the token's coordinator has a new address, create a new token there",
			ErrTokenOtherCluster, KeyHash(ca), keyHashPrefix, hex.EncodeToString(token.CAHash[:]))
	}
	roots := x509.NewCertPool()
	roots.AddCert(ca)
	if _, err := certs[0].Verify(x509.VerifyOptions{
		DNSName:   serverName,
		Roots:     roots,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}); err != nil {
		return nil, explainTLSError(err)
	}
	p, err := peerOf(certs[0])
	if err != nil {
		return nil, err
	}
	return ca, Expect{Roles: []Role{RoleCoordinator}}.check(p, token.Cluster)
}

func secretHash(secret []byte) [sha256.Size]byte { return sha256.Sum256(secret) }
