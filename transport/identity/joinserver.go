// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

const (
	joinsPerSecond     = 10
	joinBurst          = 20
	maxConcurrentJoins = 32
)

// Redemption is one attempt to use a token.
type Redemption struct {
	TokenID    string
	SecretHash [sha256.Size]byte
	NodeID     string // derived from the joining machine's key
	Name       string
	KeyHash    string
	// Coordinator means that the machine joins as a coordinator. That needs a coordinator token, and reserves
	// no node name.
	Coordinator bool
}

// TokenStore stores join tokens and the reserved node names. It keeps only a hash of a token's secret.
type TokenStore interface {
	// CreateToken stores a token that admits up to uses machines. It expires after ttl by the store's clock.
	CreateToken(ctx context.Context, id string, secretHash [sha256.Size]byte, ttl time.Duration, uses int) error
	// RedeemToken consumes one use of a token and reserves the name in one transaction, so that a refused name
	// costs no use. A machine that has redeemed the token may do so again with the same node id, key and name.
	// The errors are ErrTokenUnknown (also for a wrong secret), ErrTokenExpired, ErrTokenUsed and
	// *NameTakenError.
	RedeemToken(ctx context.Context, r Redemption) error
}

// JoinConfig configures a JoinServer.
type JoinConfig struct {
	CA        *CA
	Tokens    TokenStore
	Accounts  Accounts // nil: service accounts are refused
	GossipKey []byte
	// Cluster is called for every join, because the endpoints change.
	Cluster func() Cluster
	Logger  *slog.Logger
	Now     func() time.Time // nil: the machine's clock
}

// JoinServer serves ALPNJoin on a coordinator. It does not answer malformed requests. A request without valid
// credentials gets only the reason for the refusal.
type JoinServer struct {
	cfg   JoinConfig
	limit *rate.Limiter
}

// NewJoinServer returns a server. Call Serve to run it.
func NewJoinServer(cfg JoinConfig) (*JoinServer, error) {
	if cfg.CA == nil || cfg.Tokens == nil || cfg.Cluster == nil || len(cfg.GossipKey) != gossipBytes {
		return nil, fmt.Errorf("join server needs a CA, a token store, the cluster and a gossip key of %d bytes", gossipBytes)
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	return &JoinServer{cfg: cfg, limit: rate.NewLimiter(joinsPerSecond, joinBurst)}, nil
}

// Serve answers join requests until ctx ends or the listener closes. It waits for the requests in progress.
func (s *JoinServer) Serve(ctx context.Context, ln net.Listener) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	stop := context.AfterFunc(ctx, func() { _ = ln.Close() })
	defer stop()
	slots := make(chan struct{}, maxConcurrentJoins)
	for {
		conn, err := ln.Accept()
		if err != nil {
			if ctx.Err() != nil || errors.Is(err, net.ErrClosed) {
				return nil
			}
			return fmt.Errorf("accept joins: %w", err)
		}
		select {
		case slots <- struct{}{}:
		default:
			_ = conn.Close()
			continue
		}
		wg.Go(func() {
			defer func() { <-slots }()
			s.serveJoin(ctx, conn)
		})
	}
}

func (s *JoinServer) serveJoin(ctx context.Context, conn net.Conn) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	defer stop()
	remote := conn.RemoteAddr().String()

	if err := s.limit.Wait(ctx); err != nil {
		return
	}
	var request joinRequest
	if err := readFrame(conn, &request, maxRequestBytes); err != nil {
		s.cfg.Logger.Info("cannot read join request", "remote", remote, "error", err)
		return
	}
	answer, err := s.admit(ctx, &request)
	if err != nil {
		level := slog.LevelWarn
		if refused, ok := errors.AsType[*JoinError](err); ok && refused.Later { // the client retries shortly
			level = slog.LevelDebug
		}
		s.cfg.Logger.Log(ctx, level, "join refused", "remote", remote, "name", fmt.Sprintf("%.80s", request.Name), "error", err)
		answer = refusalAnswer(err)
	} else {
		s.cfg.Logger.Info("node joined", "remote", remote, "name", request.Name, "role", cmp.Or(request.Role, RoleAgent))
	}
	if err := writeFrame(conn, answer, maxAnswerBytes); err != nil {
		s.cfg.Logger.Warn("cannot send join answer", "remote", remote, "error", err)
	}
}

// admit checks a request and returns the answer. For a pod, it sets request.Name to the assigned name.
func (s *JoinServer) admit(ctx context.Context, request *joinRequest) (joinAnswer, error) {
	cluster := s.cfg.Cluster()
	if request.Cluster != s.cfg.CA.Cluster() {
		return joinAnswer{}, ErrTokenOtherCluster
	}
	if request.Account != "" {
		return s.admitAccount(ctx, request)
	}
	if len(request.Secret) != secretBytes || len(request.TokenID) != 2*tokenIDBytes {
		return joinAnswer{}, ErrTokenUnknown
	}
	if err := ValidName(request.Name); err != nil {
		return joinAnswer{}, &JoinError{Message: err.Error()}
	}
	csr, err := request.parseCSR()
	if err != nil {
		return joinAnswer{}, err
	}
	// Sign before redeeming, so that a request that cannot be signed does not consume the token. The
	// certificate is returned only if the token is valid.
	role := cmp.Or(request.Role, RoleAgent)
	if role != RoleAgent && role != RoleCoordinator {
		return joinAnswer{}, &JoinError{Message: fmt.Sprintf("cannot join with the role %.40q", role)}
	}
	cert, err := s.cfg.CA.Sign(csr.PublicKey, Subject{Role: role, Name: request.Name}, s.cfg.Now())
	if err != nil {
		return joinAnswer{}, &JoinError{Message: err.Error()}
	}
	if err := s.cfg.Tokens.RedeemToken(ctx, Redemption{
		TokenID:    request.TokenID,
		SecretHash: secretHash(request.Secret),
		NodeID:     idOf(cert.RawSubjectPublicKeyInfo),
		Name:       request.Name,
		KeyHash:    KeyHash(cert),

		Coordinator: role == RoleCoordinator,
	}); err != nil {
		return joinAnswer{}, err
	}
	answer := joinAnswer{Certificate: cert.Raw, Cluster: &cluster, GossipKey: s.cfg.GossipKey}
	if role == RoleCoordinator {
		answer.CAKey, err = encodeKey(s.cfg.CA.key)
	}
	return answer, err
}

// parseCSR parses the certificate request, and checks its signature and key type.
func (r joinRequest) parseCSR() (*x509.CertificateRequest, error) {
	csr, err := x509.ParseCertificateRequest(r.CSR)
	if err == nil {
		err = csr.CheckSignature()
	}
	if err == nil {
		err = checkKeyType(csr.PublicKey)
	}
	if err != nil {
		return nil, &JoinError{Message: "certificate request: " + err.Error()}
	}
	return csr, nil
}

// refusalAnswer maps an error to its code on the wire. The details of internal errors appear only in the
// coordinator's log.
func refusalAnswer(err error) joinAnswer {
	var taken *NameTakenError
	var refused *JoinError
	switch {
	case errors.Is(err, ErrTokenUnknown):
		return joinAnswer{Error: codeUnknown}
	case errors.Is(err, ErrTokenExpired):
		return joinAnswer{Error: codeExpired}
	case errors.Is(err, ErrTokenUsed):
		return joinAnswer{Error: codeUsed}
	case errors.Is(err, ErrTokenOtherCluster):
		return joinAnswer{Error: codeOtherCluster}
	case errors.Is(err, ErrTokenForNode), errors.Is(err, ErrTokenForCoordinator):
		return joinAnswer{Error: codeRefused, Message: err.Error()}
	case errors.As(err, &taken):
		return joinAnswer{Error: codeNameTaken, HolderOfName: taken.Name, HolderKey: taken.KeyHash}
	case errors.As(err, &refused) && refused.Later:
		return joinAnswer{Error: codeLater, Message: refused.Message}
	case errors.As(err, &refused):
		return joinAnswer{Error: codeRefused, Message: refused.Message}
	default:
		return joinAnswer{Error: codeInternal, Message: "the token could not be checked; see the coordinator's log"}
	}
}
