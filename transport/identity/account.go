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

// AccountLifetime is how long the certificate of a pod lasts: pods come and go, and
// whoever was one is to be kept out for no longer.
const AccountLifetime = 30 * 24 * time.Hour

// Application is what a pod asks for with the token of its service account.
type Application struct {
	Token   string
	Role    Role
	Name    string // empty: the name of the pod's node
	NodeID  string // of the pod's key
	KeyHash string
}

// Accounts judges pods by the tokens of their service accounts.
type Accounts interface {
	// Admit returns the name that the pod has from then on. A JoinError is told to the
	// pod, another error is not.
	Admit(ctx context.Context, a Application) (name string, err error)
}

// Account is what a pod joins with.
type Account struct {
	Addresses []string // host:port of coordinators
	CA        []byte   // PEM; the token is shown to nobody else
	Token     string   // of its service account
}

// Cluster is the id of the cluster that the CA is for.
func (a Account) Cluster() (string, error) {
	ca, err := authorityOf(a.CA)
	if err != nil {
		return "", fmt.Errorf("the cluster's CA: %w", err)
	}
	return clusterOf(ca), nil
}

// JoinAccount gives a pod an identity by its service account, as Join does by a token. An
// empty name is that of the node that the pod runs on.
func JoinAccount(ctx context.Context, dir Dir, slot Slot, role Role, a Account, name string) (*Credentials, error) {
	ca, err := authorityOf(a.CA)
	if err != nil {
		return nil, fmt.Errorf("the cluster's CA: %w", err)
	}
	p := proof{Token: Token{Addresses: a.Addresses, Cluster: clusterOf(ca), CAHash: spkiHash(ca)}, account: a.Token}
	return join(ctx, dir, slot, role, p, name)
}

// admitAccount answers a pod. Only an operator's or a node's certificate is given for less
// than the cluster's own machines have.
func (s *JoinServer) admitAccount(ctx context.Context, request *joinRequest) (joinAnswer, error) {
	if s.cfg.Accounts == nil {
		return joinAnswer{}, &JoinError{Message: "the coordinator accepts no service accounts; list them in its kubernetes.accounts setting"}
	}
	csr, err := request.key()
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
	if role == RoleCoordinator { // it holds the CA, and renews its own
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

// Unsure says whether a join that failed tells nothing of who asked: nobody answered, or the
// coordinator could not find out, as without the API server. Who is a member may go on.
func Unsure(err error) bool {
	refused, ok := errors.AsType[*JoinError](err)
	return Later(err) && (!ok || refused.unsure)
}

// Later says whether a join that failed may do at another try: nobody answered, or the
// coordinator could not tell.
func Later(err error) bool {
	if refused, ok := errors.AsType[*JoinError](err); ok {
		return refused.Later
	}
	_, taken := errors.AsType[*NameTakenError](err)
	return !taken && !errors.Is(err, ErrTokenOtherCluster)
}
