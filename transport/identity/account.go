// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"
)

// AccountLifetime is the validity of a pod's certificate. Pods are short-lived, so a former pod must lose its
// access soon.
const AccountLifetime = 30 * 24 * time.Hour

// Application is a pod's request to join with the token of its service account.
type Application struct {
	Token   string
	Role    Role
	Name    string // empty: the name of the pod's node
	NodeID  string // derived from the pod's key
	KeyHash string
}

// Accounts authenticates pods by the tokens of their service accounts.
type Accounts interface {
	// Admit returns the name that the pod gets. The text of a JoinError is sent to the pod. Other errors are
	// only logged.
	Admit(ctx context.Context, a Application) (name string, err error)
}

// Account holds the credentials with which a pod joins.
type Account struct {
	Addresses []string // host:port of coordinators
	CA        []byte   // PEM; the token is sent only to a server that this CA has signed
	Token     string   // of its service account
}

// Cluster returns the id of the CA's cluster.
func (a Account) Cluster() (string, error) {
	ca, err := parseAuthority(a.CA)
	if err != nil {
		return "", fmt.Errorf("the cluster's CA: %w", err)
	}
	return clusterOf(ca), nil
}

// JoinAccount is Join for a pod, with a service account instead of a join token. An empty name means the name
// of the node that the pod runs on.
func JoinAccount(ctx context.Context, dir Dir, slot Slot, role Role, a Account, name string) (*Credentials, error) {
	ca, err := parseAuthority(a.CA)
	if err != nil {
		return nil, fmt.Errorf("the cluster's CA: %w", err)
	}
	p := joinCredential{Token: Token{Addresses: a.Addresses, Cluster: clusterOf(ca), CAHash: spkiHash(ca)}, account: a.Token}
	return join(ctx, dir, slot, role, p, name)
}

// admitAccount answers a pod's join request. Certificates of operators and agents last for AccountLifetime. A
// coordinator's has the default lifetime.
func (s *JoinServer) admitAccount(ctx context.Context, request *joinRequest) (joinAnswer, error) {
	if s.cfg.Accounts == nil {
		return joinAnswer{}, &JoinError{Message: "the coordinator accepts no service accounts; list them in its kubernetes.accounts setting"}
	}
	csr, err := request.parseCSR()
	if err != nil {
		return joinAnswer{}, err
	}
	role := cmp.Or(request.Role, RoleAgent)
	if role != RoleAgent && role != RoleCoordinator && role != RoleOperator {
		return joinAnswer{}, &JoinError{Message: fmt.Sprintf("cannot join with the role %.40q", role)}
	}
	name, err := s.cfg.Accounts.Admit(ctx, Application{
		Token: request.Account, Role: role, Name: request.Name, NodeID: idOf(csr.RawSubjectPublicKeyInfo), KeyHash: keyHashOf(csr.RawSubjectPublicKeyInfo),
	})
	if err != nil {
		return joinAnswer{}, err
	}
	request.Name = name
	lifetime := AccountLifetime
	if role == RoleCoordinator { // it holds the CA, and renews its own certificate
		lifetime = 0
	}
	cert, err := s.cfg.CA.Sign(csr.PublicKey, Subject{Role: role, Name: name, Lifetime: lifetime}, s.cfg.Now())
	if err != nil {
		return joinAnswer{}, &JoinError{Message: err.Error()}
	}
	cluster := s.cfg.Cluster()
	answer := joinAnswer{Certificate: cert.Raw, Cluster: &cluster}
	if role != RoleOperator {
		answer.GossipKey = s.cfg.GossipKey
	}
	if role == RoleCoordinator {
		answer.CAKey, err = encodeKey(s.cfg.CA.key)
	}
	return answer, err
}

// Unsure reports whether a join failed without a decision on the credentials. Either no coordinator answered,
// or it could not check them, as when the Kubernetes API server is down. A pod that is already a member may
// continue.
func Unsure(err error) bool {
	refused, ok := errors.AsType[*JoinError](err)
	return Later(err) && (!ok || refused.isInternal)
}

// Later reports whether a failed join may succeed on a retry: no coordinator answered, or it could not decide yet.
func Later(err error) bool {
	if refused, ok := errors.AsType[*JoinError](err); ok {
		return refused.Later
	}
	_, taken := errors.AsType[*NameTakenError](err)
	return !taken && !errors.Is(err, ErrTokenOtherCluster)
}
