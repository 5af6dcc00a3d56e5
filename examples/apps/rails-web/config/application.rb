require "bundler/setup"
require "rails"
require "action_controller/railtie"
require "active_record/railtie"
Bundler.require(:assets)

module RailsWeb
  class Application < Rails::Application
    config.load_defaults 6.1
    config.eager_load = true
    config.logger = ActiveSupport::Logger.new($stdout)
    config.assets.compile = false
    config.assets.precompile = ["site.css"]
    config.active_record.dump_schema_after_migration = false
  end
end
