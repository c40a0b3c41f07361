// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strconv"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v4"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// maxApplyFile bounds what is read of a file of deployments.
const maxApplyFile = 1 << 20

// applyFile is what `distorch apply` reads: deployments by name, each with the flags of
// `distorch deploy` as keys.
type applyFile struct {
	Deployments map[string]map[string]any `yaml:"deployments"`
}

// readDeployments reads the specs of a file, in the order of their names. The error has
// all that is wrong with it.
func readDeployments(env *cmdutil.Env, path string) ([]*pb.DeploymentSpec, error) {
	in := env.Stdin
	if path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return nil, cmdutil.NotFoundError(err)
		}
		defer f.Close() //nolint:errcheck // was only read
		in = f
	}
	raw, err := io.ReadAll(io.LimitReader(in, maxApplyFile+1))
	if err != nil {
		return nil, err
	}
	if len(raw) > maxApplyFile {
		return nil, cmdutil.UsageError(fmt.Errorf("%s has more than %d bytes: too large for a file of deployments", path, maxApplyFile))
	}
	text, err := plaintext.DecodeCode(raw)
	if err != nil {
		return nil, cmdutil.UsageError(fmt.Errorf("%s: %w", path, err))
	}
	var file applyFile
	if err := yaml.Load([]byte(text), &file, yaml.WithKnownFields()); err != nil {
		if unseen := plaintext.Explain(text, err); unseen != nil {
			return nil, cmdutil.UsageError(fmt.Errorf("%s: %w", path, unseen))
		}
		return nil, cmdutil.UsageError(fmt.Errorf("%s: %w; the format is deployments: {NAME: {model: MODEL}}", path, err))
	}
	var specs []*pb.DeploymentSpec
	var wrong []error
	for _, name := range slices.Sorted(maps.Keys(file.Deployments)) {
		spec, err := specOf(env, name, file.Deployments[name])
		if err != nil {
			wrong = append(wrong, fmt.Errorf("%s: deployments.%s: %w", path, name, err))
		}
		specs = append(specs, spec)
	}
	return specs, cmdutil.UsageError(errors.Join(wrong...))
}

// specOf reads one deployment as `distorch deploy` reads its flags.
func specOf(env *cmdutil.Env, name string, words map[string]any) (*pb.DeploymentSpec, error) {
	if err := identity.ValidName(name); err != nil {
		return nil, err
	}
	var f deployFlags
	scratch := &cobra.Command{}
	scratch.SetErr(env.Stderr)
	f.add(scratch)
	flags := scratch.Flags()
	for _, word := range slices.Sorted(maps.Keys(words)) {
		if flags.Lookup(word) == nil {
			var known []string
			flags.VisitAll(func(f *pflag.Flag) { known = append(known, f.Name) })
			return nil, fmt.Errorf("there is no key %q%s (`distorch deploy --help` lists them, as flags)", word, output.DidYouMean(word, known))
		}
		list, several := words[word].([]any)
		if !several {
			list = []any{words[word]}
		}
		if _, takes := flags.Lookup(word).Value.(pflag.SliceValue); several && !takes {
			return nil, fmt.Errorf("%s takes one value, not a list", word)
		}
		for _, v := range list {
			text, err := flagValue(v)
			if err == nil {
				err = flags.Set(word, text)
			}
			if err != nil {
				return nil, fmt.Errorf("%s: %w", word, err)
			}
		}
	}
	if f.Model == "" {
		return nil, errors.New("model is missing: name a checkpoint of `distorch models`")
	}
	return f.spec(name)
}

// flagValue is a value as it is written on a command line. Helm gives whole numbers as 1e+09.
func flagValue(v any) (string, error) {
	switch v := v.(type) {
	case nil:
		return "", nil
	case string:
		return v, nil
	case float64:
		return strconv.FormatFloat(v, 'f', -1, 64), nil
	case int, int64, uint64, bool:
		return fmt.Sprint(v), nil
	}
	return "", errors.New("want a string or a number")
}
