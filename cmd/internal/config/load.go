// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/go-viper/mapstructure/v2"
	"github.com/spf13/pflag"
	"github.com/spf13/viper"

	"github.com/distorch/distorch/internal/base/comfyinstall"
	"github.com/distorch/distorch/internal/base/home"
	"github.com/distorch/distorch/internal/base/plaintext"
)

const (
	envPrefix = "DISTORCH_"
	// annotation marks a flag with the key that it sets.
	annotation = "distorch_config_key"
	// maxFileBytes bounds a configuration file.
	maxFileBytes = 1 << 20
)

// Origin says where the value of a key came from.
type Origin struct {
	Source string // "flag", "environment", "file", "default" or SourceFound
	Name   string // of the flag, variable or file
	Line   int    // in the file; 0: not known
}

func (o Origin) String() string {
	if o.Name == "" {
		return o.Source
	}
	if o.Line > 0 {
		return fmt.Sprintf("%s %s:%d", o.Source, o.Name, o.Line)
	}
	return o.Source + " " + o.Name
}

// Origin says where the value of key came from; the zero Origin if there is no
// such key.
func (c *Config) Origin(key string) Origin { return c.origins[key] }

// Keys lists every key in order of name.
func Keys() []string {
	keys := make([]string, 0, 32)
	walk(reflect.ValueOf(Default()), "", func(key string, _ reflect.Value) { keys = append(keys, key) })
	slices.Sort(keys)
	return keys
}

// Env is the environment variable of key.
func Env(key string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(key, ".", "_"))
}

// walk visits the fields of a Config with their keys.
func walk(v reflect.Value, prefix string, visit func(key string, v reflect.Value)) {
	for i := range v.NumField() {
		name, ok := v.Type().Field(i).Tag.Lookup("mapstructure")
		switch {
		case !ok:
		case v.Field(i).Kind() == reflect.Struct:
			walk(v.Field(i), prefix+name+".", visit)
		default:
			visit(prefix+name, v.Field(i))
		}
	}
}

// Flag adds a flag that sets key, with the key's type and default. It panics if
// there is no such key.
func Flag(fs *pflag.FlagSet, name, key, usage string) {
	found := false
	walk(reflect.ValueOf(Default()), "", func(k string, v reflect.Value) {
		if k != key {
			return
		}
		found = true
		switch value := v.Interface().(type) {
		case string:
			fs.String(name, value, usage)
		case int:
			fs.Int(name, value, usage)
		case bool:
			fs.Bool(name, value, usage)
		case []string:
			fs.StringSlice(name, value, usage)
		case time.Duration:
			fs.Duration(name, value, usage)
		case []Device:
			fs.StringSlice(name, nil, usage)
		case Bytes:
			fs.Var(&value, name, usage)
		default:
			panic(fmt.Sprintf("key %s has type %T, which no flag can hold", key, value))
		}
	})
	if !found {
		panic("flag --" + name + " sets " + key + ", which is not a key")
	}
	if err := fs.SetAnnotation(name, annotation, []string{key}); err != nil {
		panic(err)
	}
}

// Load reads the configuration: flags of fs that were made by Flag and set, then
// the environment, then file (YAML, TOML or JSON by its ending; "" for none),
// then defaults. fs may be nil. The result is validated.
func Load(fs *pflag.FlagSet, file string) (*Config, error) {
	file = home.Expand(file)
	v := viper.New()
	walk(reflect.ValueOf(Default()), "", func(key string, value reflect.Value) {
		v.SetDefault(key, value.Interface())
	})
	text, err := readFile(v, file)
	if err != nil {
		return nil, err
	}
	keys := Keys()
	at := map[string]int{}
	if file != "" {
		at = lines(file, text)
	}
	if err := errors.Join(misspeltKeys(v, keys, file, at), misspeltEnv(keys)); err != nil {
		return nil, err
	}
	for _, key := range keys {
		// Bound one by one: with AutomaticEnv a variable such as DISTORCH_AGENT
		// would hide every key of that section.
		if err := v.BindEnv(key, Env(key)); err != nil {
			return nil, fmt.Errorf("bind %s: %w", Env(key), err)
		}
	}
	flags, err := bindFlags(v, fs)
	if err != nil {
		return nil, err
	}
	c := &Config{origins: map[string]Origin{}}
	if err := v.UnmarshalExact(c, viper.DecodeHook(mapstructure.ComposeDecodeHookFunc(
		listHook,
		mapstructure.TextUnmarshallerHookFunc(),
		durationHook,
	))); err != nil {
		_, each, found := strings.Cut(err.Error(), "error(s):\n\n") // a heading of the decoder's
		if !found {
			return nil, fmt.Errorf("read configuration: %w", err)
		}
		if m := quotedKey.FindStringSubmatch(each); m != nil {
			if want := map[string]string{"int": "a whole number", "bool": "true or false"}[m[2]]; want != "" {
				each = fmt.Sprintf("%s: %q: want %s", m[1], fmt.Sprint(v.Get(m[1])), want)
			}
			if at[m[1]] > 0 && os.Getenv(Env(m[1])) == "" {
				return nil, fmt.Errorf("read configuration %s:%d: %s", file, at[m[1]], each)
			}
		}
		return nil, fmt.Errorf("read configuration: %s", each)
	}
	for _, key := range keys {
		c.origins[key] = origin(v, key, flags[key], file, at)
	}
	for _, word := range []*string{&c.Log.Level, &c.Log.Format, &c.Agent.CPUISA, &c.Agent.Engine, &c.Agent.Torch.Attention, &c.Agent.Torch.PinnedMemory, &c.Agent.Torch.Workers, &c.Agent.Donate} {
		*word = strings.ToLower(strings.TrimSpace(*word))
	}
	c.missingUnits = c.findMissingUnits(v)
	c.expand()
	if fs != nil && fs.Lookup("comfyui") != nil { // only commands that use model folders search the disks
		c.findComfyUI(comfyinstall.CurrentUser().Installations)
	}
	if c.Agent.Torch.ComfyUI == "" && c.Models.ComfyUI != "" {
		c.Agent.Torch.ComfyUI, c.origins["agent.torch.comfyui"] = c.Models.ComfyUI, c.origins["models.comfyui"]
	}
	if err := c.Validate(); err != nil {
		return nil, err
	}
	return c, nil
}

// paths are all settings that name one file or folder.
func (c *Config) paths() []*string {
	etcd, torch, pod := &c.Coordinator.Etcd, &c.Agent.Torch, &c.Kubernetes
	return []*string{
		&c.DataDir, &etcd.CAFile, &etcd.CertFile, &etcd.KeyFile, &c.Agent.JoinFile, &c.Coordinator.JoinFile, &c.Coordinator.CADir, &torch.Python, &torch.ComfyUI, &c.Models.ComfyUI,
		&pod.TokenFile, &pod.CAFile, &pod.AccountDir, &c.Comfy.S3.AccessKeyFile, &c.Comfy.S3.SecretKeyFile, &c.Comfy.S3.CAFile,
		&c.Models.CacheDir,
	}
}

// CopiesDir returns the folder for weights that were copied from other nodes.
func (c *Config) CopiesDir() string {
	if c.Models.CacheDir != "" {
		return c.Models.CacheDir
	}
	return c.DefaultCopiesDir()
}

// DefaultCopiesDir returns the result of CopiesDir without models.cache_dir.
func (c *Config) DefaultCopiesDir() string { return filepath.Join(c.DataDir, "weights") }

// Absolute makes every path absolute.
func (c *Config) Absolute() error {
	all := c.paths()
	for i := range c.Models.Dirs {
		all = append(all, &c.Models.Dirs[i])
	}
	for i := range c.Models.PathFiles {
		all = append(all, &c.Models.PathFiles[i])
	}
	for _, path := range all {
		if *path == "" || path == &c.Agent.Torch.Python && !strings.ContainsAny(*path, `/\`) { // a program on PATH
			continue
		}
		abs, err := filepath.Abs(*path)
		if err != nil {
			return err
		}
		*path = abs
	}
	return nil
}

// expand replaces ~ with the home directory in every path. A shell does not do that
// in a file, in a variable, or after a comma.
func (c *Config) expand() {
	for _, path := range c.paths() {
		*path = home.Expand(*path)
	}
	for _, list := range []*[]string{&c.Models.Dirs, &c.Models.PathFiles} {
		*list = slices.Clone(*list)
		for i, path := range *list {
			(*list)[i] = home.Expand(strings.TrimSpace(path))
		}
	}
}

// quotedKey is how the decoder names the key of a value and what it wants.
var quotedKey = regexp.MustCompile(`^'([a-z0-9_.]+)' (?:cannot parse value as '(\w+)')?`)

// listHook splits a list from an environment variable at its commas. A JSON array allows commas in its items.
func listHook(from, to reflect.Type, value any) (any, error) {
	if from.Kind() != reflect.String || to.Kind() != reflect.Slice {
		return value, nil
	}
	text := reflect.ValueOf(value).String()
	if text == "" {
		return []string{}, nil
	}
	if strings.HasPrefix(text, `["`) {
		var items []string
		err := json.Unmarshal([]byte(text), &items)
		return items, err
	}
	return strings.Split(text, ","), nil
}

// readFile gives v the settings of a file, and returns its text.
func readFile(v *viper.Viper, file string) (string, error) {
	if file == "" {
		return "", nil
	}
	info, err := os.Stat(file)
	if err != nil {
		return "", fmt.Errorf("read configuration: %w", err)
	}
	if info.Size() > maxFileBytes {
		return "", fmt.Errorf("read configuration %s: the file has %d bytes, but at most %d are allowed", file, info.Size(), maxFileBytes)
	}
	raw, err := os.ReadFile(file)
	if err != nil {
		return "", fmt.Errorf("read configuration: %w", err)
	}
	text, err := plaintext.DecodeCode(raw)
	if wrong, ok := errors.AsType[*plaintext.Error](err); ok {
		return "", fmt.Errorf("read configuration %s:%d: %s", file, wrong.Line, wrong.Problem)
	}
	kind := strings.ToLower(strings.TrimPrefix(filepath.Ext(file), "."))
	if !slices.Contains(viper.SupportedExts, kind) {
		return "", fmt.Errorf("read configuration %s: its name must end in .yaml, .toml or .json, to match its format", file)
	}
	if err := checkSize(kind, text); err != nil {
		return "", fmt.Errorf("read configuration %s: %w", file, err)
	}
	v.SetConfigType(kind)
	err = v.ReadConfig(strings.NewReader(text))
	if err != nil && kind == "json" { // YAML reads commas before a bracket and comments, too, and says where an error is
		v.SetConfigType("yaml")
		err = v.ReadConfig(strings.NewReader(text))
	}
	if err != nil {
		return "", unreadable(file, text, err)
	}
	return text, nil
}

// unreadable returns a parse error. It names invisible characters that may have caused it.
func unreadable(file, text string, err error) error {
	if unseen := plaintext.Explain(text, err); unseen != nil {
		return fmt.Errorf("read configuration %s:%d: %s", file, unseen.Line, unseen.Problem)
	}
	return fmt.Errorf("read configuration %s: %w", file, err)
}

func bindFlags(v *viper.Viper, fs *pflag.FlagSet) (set map[string]string, err error) {
	set = map[string]string{}
	if fs == nil {
		return set, nil
	}
	fs.VisitAll(func(f *pflag.Flag) {
		keys := f.Annotations[annotation]
		if len(keys) != 1 || err != nil {
			return
		}
		if f.Changed {
			set[keys[0]] = f.Name
		}
		err = v.BindPFlag(keys[0], f)
	})
	return set, err
}

func origin(v *viper.Viper, key, flag, file string, at map[string]int) Origin {
	switch {
	case flag != "":
		return Origin{Source: "flag", Name: "--" + flag}
	case os.Getenv(Env(key)) != "":
		return Origin{Source: "environment", Name: Env(key)}
	case file != "" && v.InConfig(key):
		return Origin{Source: "file", Name: file, Line: at[key]}
	}
	return Origin{Source: "default"}
}

func misspeltKeys(v *viper.Viper, keys []string, file string, at map[string]int) error {
	var errs []error
	for _, key := range v.AllKeys() {
		if slices.Contains(keys, key) {
			continue
		}
		where := file
		if at[key] > 0 {
			where = fmt.Sprintf("%s:%d", file, at[key])
		}
		if slices.ContainsFunc(keys, func(k string) bool { return strings.HasPrefix(k, key+".") }) {
			errs = append(errs, fmt.Errorf("%s: %q is a section, not a value", where, key))
			continue
		}
		if label, ok := strings.CutPrefix(key, "agent.labels."); ok {
			errs = append(errs, fmt.Errorf("%s: agent.labels is a list; write labels: [%s=%v]", where, label, v.Get(key)))
			continue
		}
		near, _ := nearest(key, keys)
		errs = append(errs, fmt.Errorf("%s: there is no key %q; did you mean %q?", where, key, near))
	}
	slices.SortFunc(errs, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return errors.Join(errs...)
}

// TestRatesEnv is a variable for tests, and sets no key. With the value "fixed", agents report constant rates.
const TestRatesEnv = envPrefix + "TEST_RATES"

// misspeltEnv reports variables that are a typing error away from one of ours.
// Others that share the prefix are left alone: Kubernetes makes
// DISTORCH_AGENT_SERVICE_HOST and the like for a service's name.
func misspeltEnv(keys []string) error {
	names := make([]string, len(keys))
	for i, key := range keys {
		names[i] = Env(key)
	}
	var errs []error
	for _, entry := range os.Environ() {
		name, _, _ := strings.Cut(entry, "=")
		if !strings.HasPrefix(name, envPrefix) || slices.Contains(names, name) {
			continue
		}
		if near, distance := nearest(name, names); distance <= 2 {
			errs = append(errs, fmt.Errorf("environment: %s sets no key; did you mean %s?", name, near))
		}
	}
	return errors.Join(errs...)
}

// Sets reports whether a flag sets a configuration key.
func Sets(f *pflag.Flag) bool { return len(f.Annotations[annotation]) > 0 }

// KeyOf returns the configuration key that a flag sets, or "".
func KeyOf(f *pflag.Flag) string { return strings.Join(f.Annotations[annotation], "") }
