// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/transport/identity"
)

const (
	authorityFile      = "ca.crt"
	secretPollInterval = 2 * time.Second
	secretLogInterval  = 30 * time.Second
)

func newKubernetes(env *cmdutil.Env) *cobra.Command {
	root := cmdutil.Group(&cobra.Command{
		Use:   "kubernetes",
		Short: "Commands for the Helm chart's jobs",
		Example: `# Create the certificate authority.
distorch kubernetes ca --secret distorch-ca --config-map distorch-ca

# Wait for cert-manager to create it.
distorch kubernetes ca --wait --secret my-ca --config-map distorch-ca`,
	})
	root.AddCommand(newKubernetesCA(env))
	return root
}

func newKubernetesCA(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ca",
		Short: "Create the cluster's certificate authority in a Secret",
		Long: `Creates the cluster's certificate authority (CA) in a Kubernetes Secret, unless the
Secret exists. It then copies the public certificate to a ConfigMap, where joining
pods read it. Run it in a pod whose service account may write both. The Helm chart
does this in a job.`,
		Example: `# Create the certificate authority.
distorch kubernetes ca --secret distorch-ca --config-map distorch-ca

# Wait for cert-manager to create it.
distorch kubernetes ca --wait --secret my-ca --config-map distorch-ca`,
		Args: cmdutil.Args(0),
	}
	secret := cmd.Flags().String("secret", "", "`name` of the Secret, which holds ca.crt and ca.key, or tls.crt and tls.key")
	configMap := cmd.Flags().String("config-map", "", "`name` of the ConfigMap that receives ca.crt")
	namespace := cmd.Flags().String("namespace", "", "`namespace` of the Secret and the ConfigMap (default: this pod's)")
	wait := cmd.Flags().Bool("wait", false, "wait for the Secret instead of creating it")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if *secret == "" || *configMap == "" {
			return cmdutil.UsageError(errors.New("name the secret with --secret and the ConfigMap with --config-map"))
		}
		cfg, log, err := env.LoadConfig(cmd)
		if err != nil {
			return err
		}
		api, err := kubernetes.New(kubernetes.Config{Server: cfg.Kubernetes.API, Account: cfg.Kubernetes.AccountDir})
		if err != nil {
			return err
		}
		if *namespace == "" {
			if *namespace, err = api.Namespace(); err != nil {
				return err
			}
		}
		files, made, err := ensureCA(cmd.Context(), api, *namespace, *secret, *wait, log)
		if err != nil {
			return err
		}
		cert, err := identity.AuthorityCertificate(files)
		if err != nil {
			return fmt.Errorf("secret %s in namespace %s %w", *secret, *namespace, err)
		}
		if err := api.SetConfigMap(cmd.Context(), *namespace, *configMap, map[string]string{authorityFile: string(cert)}); err != nil {
			return err
		}
		what := "found"
		if made {
			what = "made"
		}
		_, err = fmt.Fprintf(env.Stdout, "CA %s in secret %s, its certificate is in ConfigMap %s\n", what, *secret, *configMap)
		return err
	}
	return cmd
}

// ensureCA returns the Secret with the CA. If it does not exist, ensureCA creates it or waits for
// it.
func ensureCA(ctx context.Context, api *kubernetes.API, namespace, name string, wait bool, log *slog.Logger) (files map[string][]byte, made bool, err error) {
	var logged time.Time
	for {
		files, err = api.Secret(ctx, namespace, name)
		if !errors.Is(err, kubernetes.ErrNotFound) {
			return files, false, err
		}
		if !wait {
			break
		}
		if now := time.Now(); now.Sub(logged) >= secretLogInterval {
			log.Warn("waiting for the secret with the CA", "namespace", namespace, "secret", name)
			logged = now
		}
		if !backoff.Sleep(ctx, secretPollInterval) {
			return nil, false, context.Cause(ctx)
		}
	}
	if files, err = identity.NewAuthority(time.Now()); err != nil {
		return nil, false, err
	}
	err = api.CreateSecret(ctx, namespace, name, map[string]string{"app.kubernetes.io/name": "distorch"}, files)
	if errors.Is(err, kubernetes.ErrExists) { // by another job meanwhile
		files, err = api.Secret(ctx, namespace, name)
		return files, false, err
	}
	return files, true, err
}
