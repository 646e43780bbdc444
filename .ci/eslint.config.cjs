// The rules for `.ci/check-web`.

module.exports = [
  { ignores: ["**/{api,cluster,dom,drawing,editor,explain,keys,live,log,main,rates,shards}.js"] },
  require("@eslint/js").configs.recommended,
  { languageOptions: { globals: require("globals").browser } },
];
